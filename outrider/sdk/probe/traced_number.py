"""A number that reports each use other than arithmetic, text and being saved."""

import math
import operator
from collections.abc import Callable
from typing import Any, Self

from torch.utils._pytree import tree_map


class TracedNumber(float):
    """Stands for an int too, which native code would read unseen as an index or a seed.

    Args:
        reports: one function for each value that it was computed from.
    """

    __array_ufunc__ = None  # NumPy then calls the reflected operators
    plain: Any
    reports: frozenset[Callable[[], None]]

    def __new__(cls, plain: Any, reports: frozenset[Callable[[], None]]) -> Self:
        self = super().__new__(cls, plain)
        self.plain = plain
        self.reports = reports
        return self

    def __reduce_ex__(self, _: object) -> tuple[Any, ...]:
        return type(self.plain), (self.plain,)

    def __format__(self, specification: str) -> str:
        return format(self.plain, specification)

    @classmethod
    def __torch_function__(cls, function: Any, _: Any, arguments: Any, named: Any = None) -> Any:
        arguments, named = tree_map(_used, (arguments, named or {}))
        return function(*arguments, **named)


def _used(value: Any) -> Any:
    if type(value) is not TracedNumber:
        return value
    for report in value.reports:
        report()
    return value.plain


def _decision(function: Any) -> Callable[..., Any]:
    return lambda *operands: function(*map(_used, operands))


def _arithmetic(function: Any, order: int = 1) -> Callable[..., Any]:
    def compute(*operands: Any) -> Any:
        if not all(isinstance(operand, int | float) for operand in operands):
            return _decision(function)(*operands[::order])
        traced = [operand for operand in operands if type(operand) is TracedNumber]
        result = function(*(getattr(operand, "plain", operand) for operand in operands[::order]))
        return TracedNumber(result, frozenset().union(*(number.reports for number in traced)))

    return compute


for _name in ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow"):
    setattr(TracedNumber, f"__{_name}__", _arithmetic(getattr(operator, _name)))
    setattr(TracedNumber, f"__r{_name}__", _arithmetic(getattr(operator, _name), -1))
for _function in (operator.neg, operator.pos, abs, round):
    setattr(TracedNumber, f"__{_function.__name__}__", _arithmetic(_function))
for _test in (
    *(operator.lt, operator.le, operator.gt, operator.ge, operator.eq, operator.ne),
    *(bool, hash, int, float, divmod, operator.index, math.floor, math.ceil, math.trunc),
):
    setattr(TracedNumber, f"__{_test.__name__}__", _decision(_test))
TracedNumber.__rdivmod__ = _decision(lambda right, left: divmod(left, right))  # type: ignore[method-assign]
