"""The behaviours of earlier releases that the variable `POSTHORN_LEGACY` keeps, so that their programs work."""

import os
import warnings
from typing import Literal, get_args

# The libraries for all languages know the same names.
Behaviour = Literal[
    "null_filters", "unchecked_handlers", "ignored_message_headers", "fake_nodes", "eager_calls", "lazy_calls"
]


def keeps(behaviour: Behaviour) -> bool:
    names = os.environ.get("POSTHORN_LEGACY", "").replace(",", " ").split()
    known = get_args(Behaviour)
    for name in names:
        if name not in known:
            warnings.warn(f"POSTHORN_LEGACY has the unknown name {name}: use {', '.join(known)}", stacklevel=1)
    return behaviour in names
