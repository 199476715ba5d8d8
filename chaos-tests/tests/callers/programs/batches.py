"""The input and output of the callers in Python, which ../caller.rs describes."""

import json
import sys
from collections.abc import Iterator


class Batch:
    def __init__(self, line: str) -> None:
        fields = json.loads(line)
        self.ids: list[str] = fields["ids"]
        self.sizes: list[int] = fields["sizes"]
        self.streams: int = fields["streams"]
        self.read_after_s: int = fields["readAfterS"]
        self.numbers = range(fields["first"], fields["end"])

    def recipient(self, number: int) -> str:
        return self.ids[number % len(self.ids)]

    def text(self, number: int) -> str:
        return str(number // len(self.ids)).ljust(self.sizes[number % len(self.sizes)], ".")


def batches() -> Iterator[Batch]:
    report("ready")
    for line in sys.stdin:
        yield Batch(line)
        report("ready")


def report(*words: object) -> None:
    # With one write, the lines of threads do not mix.
    sys.stdout.buffer.write(" ".join(map(str, words)).encode() + b"\n")
    sys.stdout.buffer.flush()
