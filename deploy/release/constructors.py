"""Writes out the `__init__` of dataclasses, so that mypyc compiles it.

The one that the decorator generates stays interpreted, and a put calls a dozen of them.
"""

import ast


def with_constructors(source: str) -> str:
    """Return a module's source with an `__init__` in each plain dataclass. It takes the blank line after the
    class, so tracebacks keep their line numbers."""
    lines = [*source.splitlines(), ""]
    for node in ast.parse(source).body:
        if isinstance(node, ast.ClassDef) and (constructor := _constructor_of(node)):
            assert node.end_lineno is not None, "it has been parsed"
            assert not lines[node.end_lineno], f"no blank line follows {node.name}"
            lines[node.end_lineno] = f"    {constructor}"
    return "\n".join(lines) + "\n"


def _constructor_of(kind: ast.ClassDef) -> str:
    """Return "" unless all that the generated one does is to assign its positional arguments."""
    decorators = [ast.unparse(it) for it in kind.decorator_list]
    plain = {"dataclass", "dataclass(eq=False)", "dataclass(slots=True)", "dataclass(slots=True, eq=False)"}
    methods = {it.name for it in kind.body if isinstance(it, ast.FunctionDef)}
    if (
        len(decorators) != 1
        or decorators[0] not in plain
        or kind.bases
        or methods & {"__init__", "__post_init__"}
    ):
        return ""
    parameters, assignments = [], []
    for field in (it for it in kind.body if isinstance(it, ast.AnnAssign)):
        name, annotation = ast.unparse(field.target), ast.unparse(field.annotation)
        value = name
        match field.value:
            case _ if annotation.startswith(("ClassVar", "Final", "InitVar", "KW_ONLY")):
                return ""
            case None:
                parameters.append(f"{name}: {annotation}")
            case ast.Call(ast.Name("field"), [], [ast.keyword("default_factory", ast.Name(factory))]):
                parameters.append(f"{name}: {annotation} | None = None")
                value = f"{factory}() if {name} is None else {name}"
            case ast.Call() | ast.Lambda():
                return ""
            case default:
                parameters.append(f"{name}: {annotation} = {ast.unparse(default)}")
        assignments.append(f"self.{name} = {value}")
    if not assignments:
        return ""
    return f"def __init__(self, {', '.join(parameters)}) -> None: {'; '.join(assignments)}"
