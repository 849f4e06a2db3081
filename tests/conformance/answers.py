"""gRPC interceptors that write each unary call and its response to the transcript.

How a stream is divided into messages depends on timing, so scripts record the events of streams themselves.
"""

import grpc

from transcript import show


def method_of(details):
    method = details.method
    return method.decode() if isinstance(method, bytes) else method


def described(error):
    return f"{error.code()} {error.details()}"


class Recorder(grpc.UnaryUnaryClientInterceptor):
    """Between a client and its channel."""

    def intercept_unary_unary(self, continuation, details, request):
        answered = continuation(details, request)
        error = answered.exception()
        show(f"{method_of(details)} {request}".replace("\n", " "), described(error) if error else answered.result())
        return answered


class AsyncRecorder(grpc.aio.UnaryUnaryClientInterceptor):
    """The same for asyncio."""

    async def intercept_unary_unary(self, continuation, details, request):
        call = await continuation(details, request)
        name = f"{method_of(details)} {request}".replace("\n", " ")
        try:
            show(name, await call)
        except grpc.RpcError as error:
            show(name, described(error))
        return call
