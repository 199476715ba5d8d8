"""Tests what lets the gate skip work: the inputs of its real stages, and SKIP_QUICK_TESTS."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
STAGES = "scripts lints quick cluster libraries data"
# Those of the stages above that a change of each file repeats.
READERS = {
    "Cargo.lock": "lints quick cluster libraries data",
    "broker/src/main.rs": "lints quick cluster libraries data",
    "broker/tests/tidy.rs": "lints quick",
    "chaos-tests/src/lib.rs": "lints quick cluster libraries data",
    "chaos-tests/src/swarm/mod.rs": "lints quick cluster",
    "chaos-tests/tests/cluster/main.rs": "lints cluster",
    "chaos-tests/tests/upgrade/data/0.1.0.tar.xz": "data",
    "clients/js/dist/posthorn.js": "scripts quick cluster libraries data",
    "clients/js/README.md": "libraries",
    "clients/python/pyproject.toml": "scripts libraries",
    "deploy/try-kubernetes": "scripts",
    "DEVELOPING.md": "quick",
    "CHANGELOG.md": "",
}


class Inputs(unittest.TestCase):
    def test_a_file_is_an_input_of_the_stages_that_read_it(self) -> None:
        inputs = {stage: inputs_of(stage) for stage in STAGES.split()}
        for file, readers in READERS.items():
            self.assertEqual([stage for stage in inputs if file in inputs[stage]], readers.split(), file)

    def test_only_the_programs_of_cargo_quick_are_skipped(self) -> None:
        suites = ["posthorn_edge", "simulation", "tidy", "cluster", "sim"]
        self.assertEqual([suite for suite in suites if is_run(suite, skip="1")], ["cluster", "sim"])
        self.assertEqual([suite for suite in suites if is_run(suite, skip="")], suites)


def inputs_of(stage: str) -> list[str]:
    return subprocess.check_output([ROOT / ".ci/run", "--inputs", stage], text=True).splitlines()


def is_run(suite: str, skip: str) -> bool:
    with tempfile.TemporaryDirectory(prefix="posthorn-") as folder:
        program = Path(folder) / f"deps/{suite}-0123"
        program.parent.mkdir()
        program.write_text("#!/bin/sh\necho report-time\n")
        program.chmod(0o755)
        variables = {"PATH": os.environ["PATH"], "CLUSTER_TESTS": "all", "SKIP_QUICK_TESTS": skip}
        return b"report-time" in subprocess.check_output([ROOT / ".ci/run-test", program], env=variables)
