"""Runs the README's quick start in `sh`, and compares the output.

It needs a new example API, and `oncegate` on PATH. Unlike the Rust test helpers, it also runs on macOS.
"""

import re
import subprocess
import tempfile
from pathlib import Path

README = (Path(__file__).resolve().parents[3] / "README.md").read_text(encoding="utf-8")


def blocks(language):
    section = README.split("## Quick start")[1].split("\n## ")[0]
    return re.findall(f"```{language}\n(.*?)\n```", section, re.DOTALL)


def sh(script):
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)


def wait_for(url):
    result = sh(f"curl -sS --fail --max-time 5 --retry 60 --retry-delay 1 --retry-all-errors {url}")
    assert result.returncode == 0, result


def follow(set_key):
    sessions = [block.replace("\\\n", "") for block in blocks("console")]
    steps = [step.splitlines() for session in sessions for step in session.split("$ ")[1:]]
    assert len(steps) == 3, steps

    # Without the tool that makes the key, no payment is sent. The last step counts them.
    for command, *_ in steps[:-1]:
        result = sh(f"tools=$PATH; PATH=; {set_key}; PATH=$tools; {command}")
        assert result.returncode != 0, result

    key = sh(f"{set_key}; printf %s $KEY").stdout
    for command, *documented in steps:
        result = sh(f"KEY={key}; {command}")
        missing = set(documented) - {"", *result.stdout.splitlines()}
        assert not missing, (missing, result)


def main():
    start, set_key = blocks("sh")
    command = start.replace("cargo run --", "oncegate").split()

    wait_for("http://127.0.0.1:9000/api/payments")
    with tempfile.TemporaryDirectory() as directory, subprocess.Popen(command, cwd=directory) as proxy:
        try:
            wait_for("http://127.0.0.1:9180/readyz")
            follow(set_key)
        finally:
            proxy.terminate()


if __name__ == "__main__":
    main()
