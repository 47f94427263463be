"""The locations of the applications, and of the packages that benches/run installs for them."""

import os
from pathlib import Path

from . import BENCHES

APPS = BENCHES / "apps"

INSTALLED = Path(os.environ.get("CARGO_TARGET_DIR", BENCHES.parent / "target"), "bench-apps")
PYTHON = INSTALLED / "python/bin/python"
NODE_MODULES = INSTALLED / "node/node_modules"
