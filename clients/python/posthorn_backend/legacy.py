"""The behaviours of release 0.5 that the variable `POSTHORN_LEGACY` keeps, so that its programs work unchanged."""

import os
import warnings
from typing import Literal, get_args

# The libraries for all languages know the same names.
Behaviour = Literal["null_filters", "unchecked_handlers", "ignored_message_headers", "fake_nodes"]


def keeps(behaviour: Behaviour) -> bool:
    names = os.environ.get("POSTHORN_LEGACY", "").replace(",", " ").split()
    known = get_args(Behaviour)
    for name in names:
        if name not in known:
            warnings.warn(f"POSTHORN_LEGACY has the unknown name {name}: use {', '.join(known)}", stacklevel=1)
    return behaviour in names
