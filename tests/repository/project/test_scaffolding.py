"""What several test modules need is in tests/support, or in a plain module beside them."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[2]
IMPORT_OF_A_TEST = re.compile(r"^ *(?:from|import) tests[\w.]*(?:\.| import )test_\w+", re.MULTILINE)


def test_no_module_imports_a_test_module():
    found = {str(path): IMPORT_OF_A_TEST.findall(path.read_text()) for path in TESTS.rglob("*.py")}
    assert {path: imports for path, imports in found.items() if imports} == {}
