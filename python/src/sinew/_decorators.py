"""The decorators that run a function or a method as a transaction. Both only call a `transact` method."""

import functools
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, overload

from ._aio_transaction import AsyncTransaction, AsyncTransactor
from ._transaction import Transaction

P = ParamSpec("P")
R = TypeVar("R", covariant=True)
S = TypeVar("S")
T = TypeVar("T")


class Transactor(Protocol):
    """A client, a held lock or an open transaction."""

    def transact(
        self, function: Callable[Concatenate[Transaction, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...


class Transactional(Protocol[P, R]):
    """The type of a decorated blocking function. With an async client or transaction, its call is awaited."""

    @overload
    def __call__(self, source: Transactor, /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def __call__(self, source: AsyncTransactor, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]: ...


class TransactionalMethod(Protocol[P, R]):
    """Calls through the class are not checked, because only some of them pass an instance."""

    @overload
    def __get__(self, instance: None, owner: type, /) -> Callable[..., Any]: ...
    @overload
    def __get__(self, instance: object, owner: type, /) -> Transactional[P, R]: ...
    def __call__(self, *args: Any, **kwargs: Any) -> Any: ...


# The signatures overlap only for a function whose first two parameters are both transactions.
@overload
def transactional(  # type: ignore[overload-overlap]
    function: Callable[Concatenate[Transaction, P], T],
) -> Transactional[P, T]: ...
@overload
def transactional(  # type: ignore[overload-overlap]
    function: Callable[Concatenate[AsyncTransaction, P], T],
) -> Callable[Concatenate[AsyncTransactor, P], T]: ...
@overload
def transactional(function: Callable[Concatenate[S, Transaction, P], T]) -> TransactionalMethod[P, T]: ...
@overload
def transactional(
    function: Callable[Concatenate[S, AsyncTransaction, P], T],
) -> Callable[Concatenate[S, AsyncTransactor, P], T]: ...
def transactional(function: Callable[..., Any]) -> Any:
    """Lets callers pass a client in place of `tx`, to run a new transaction, or a transaction, to become part of it."""
    position = _position_of_tx(function)

    @functools.wraps(function)
    def run(*args: Any, **kwargs: Any) -> Any:
        if len(args) <= position or not hasattr(args[position], "transact"):
            raise TypeError(f"pass a client or a transaction as the first positional argument of {run.__name__}")
        return args[position].transact(functools.partial(function, *args[:position]), *args[position + 1 :], **kwargs)

    return run


class ClientDecorator:
    """Makes a function run in a new transaction of one client. Callers omit `tx`."""

    def __init__(self, client: Transactor) -> None:
        self._client = client

    @overload
    def __call__(self, function: Callable[Concatenate[Transaction, P], T]) -> Callable[P, T]: ...
    @overload
    def __call__(self, function: Callable[Concatenate[S, Transaction, P], T]) -> Callable[Concatenate[S, P], T]: ...
    def __call__(self, function: Callable[..., Any]) -> Callable[..., Any]:
        position = _position_of_tx(function)

        @functools.wraps(function)
        def run(*args: Any, **kwargs: Any) -> Any:
            return self._client.transact(functools.partial(function, *args[:position]), *args[position:], **kwargs)

        return run


def _position_of_tx(function: Callable[..., Any]) -> int:
    """A method is recognized by its first parameter."""
    if getattr(Transaction, getattr(function, "__name__", ""), None) is function:
        return 0
    try:
        first = next(iter(inspect.signature(function).parameters), None)
    except ValueError:
        # A built-in callable may have no signature.
        return 0
    return int(first in ("self", "cls"))
