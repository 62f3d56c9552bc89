"""The wrong versions of the lines in a file's functions."""

import ast
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import CodeType, FunctionType
from typing import NamedTuple

_COMPARISONS = {ast.Lt: ast.LtE, ast.Gt: ast.GtE, ast.Eq: ast.NotEq, ast.Is: ast.IsNot, ast.In: ast.NotIn}
_COMPARISONS |= {wrong: right for right, wrong in _COMPARISONS.items()}
_OPERATORS = {ast.Add: ast.Sub, ast.Sub: ast.Add}
_FUNCTIONS = {"min": "max", "max": "min", "any": "all", "all": "any"}


class Mutation(NamedTuple):
    path: Path
    node: ast.expr | ast.stmt
    wrong: ast.expr | ast.stmt

    def __str__(self) -> str:
        return f"{self.path}:{self.node.lineno}: {ast.unparse(self.node)}  →  {ast.unparse(self.wrong)}"

    @property
    def lines(self) -> range:
        return range(self.node.lineno, self.node.end_lineno + 1)

    def source(self) -> bytes:
        """Return the changed file. All other code keeps its line numbers."""
        node, lines = self.node, self.path.read_bytes().splitlines(keepends=True)
        text = ast.unparse(self.wrong) + "\n" * (len(self.lines) - 1)
        text = f"({text})" if isinstance(node, ast.expr) else text
        before, after = (
            lines[node.lineno - 1][: node.col_offset],
            lines[node.end_lineno - 1][node.end_col_offset :],
        )
        return b"".join([*lines[: node.lineno - 1], before, text.encode(), after, *lines[node.end_lineno :]])

    def put_into(self, functions: Iterable[FunctionType]) -> None:
        """Give the file's functions their changed code."""
        module = compile(self.source(), self.path.resolve(), "exec")
        changed = {(code.co_qualname, code.co_firstlineno): code for code in _within(module)}
        for function in functions:
            old = function.__code__
            new = changed.get((old.co_qualname, old.co_firstlineno))
            if new and new.co_freevars == old.co_freevars and old.co_name != "<lambda>":
                function.__code__ = new


def mutations_of(path: Path) -> list[Mutation]:
    nodes = _nodes_in_functions(ast.parse(path.read_bytes()))
    return [Mutation(path, node, wrong) for node in nodes for wrong in _wrong_versions(node)]


def _nodes_in_functions(node: ast.AST, *, is_inside: bool = False) -> Iterator[ast.AST]:
    """Assertions and the texts of messages are left alone."""
    if isinstance(node, ast.Assert | ast.JoinedStr):
        return
    if is_inside:
        yield node
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    for child in node.body if is_function else ast.iter_child_nodes(node):
        yield from _nodes_in_functions(child, is_inside=is_inside or is_function)


def _wrong_versions(node: ast.AST) -> Iterator[ast.expr | ast.stmt]:
    match node:
        case ast.Compare(left, operators, others):
            for at, operator in enumerate(operators):
                yield ast.Compare(
                    left, [*operators[:at], _COMPARISONS[type(operator)](), *operators[at + 1 :]], others
                )
        case ast.BoolOp(operator, values):
            for dropped in values:
                yield ast.BoolOp(operator, [value for value in values if value is not dropped])
        case ast.UnaryOp(ast.Not(), operand):
            yield operand
        case ast.BinOp(left, operator, right) if type(operator) in _OPERATORS:
            yield ast.BinOp(left, _OPERATORS[type(operator)](), right)
        case ast.Name(name, ast.Load()) if name in _FUNCTIONS:
            yield ast.Name(_FUNCTIONS[name])
        case ast.Expr(ast.Call(ast.Attribute(ast.Call(ast.Name("super"))))):
            pass  # without it, the method's code would not fit its closure
        case ast.Expr(ast.Call() | ast.Await()) | ast.AugAssign() | ast.Delete() | ast.Raise():
            yield ast.Pass()


def _within(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _within(constant)
