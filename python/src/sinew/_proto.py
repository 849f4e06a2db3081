"""Message classes and methods, from the descriptors that `cargo xtask codegen` writes.

The pool is private, because other etcd clients register the same names in the default one. Generated modules would also
tie the package to one range of protobuf versions. No message is part of the public interface.
"""

from importlib.resources import files
from types import SimpleNamespace
from typing import Any, TypeAlias

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

Message: TypeAlias = Any

_FILES = descriptor_pb2.FileDescriptorSet.FromString(files("sinew").joinpath("descriptor.bin").read_bytes()).file


def _load() -> dict[str, Any]:
    pool: Any = descriptor_pool.DescriptorPool()
    for file in _FILES:
        pool.AddSerializedFile(file.SerializeToString())
    factory: Any = message_factory
    # The function replaces the method in protobuf 4.22.
    class_of = getattr(factory, "GetMessageClass", None) or factory.MessageFactory(pool).GetPrototype
    names = [f"{file.package}.{message.name}" for file in _FILES for message in file.message_type]
    return {f".{name}": class_of(pool.FindMessageTypeByName(name)) for name in names}


_CLASSES = _load()
pb = SimpleNamespace(**{name.rpartition(".")[2]: message for name, message in _CLASSES.items()})


def methods(channel: grpc.Channel) -> dict[str, Any]:
    """The callable of each method, by a name such as `KV/Put`."""
    found, arity = {}, ("unary", "stream")
    for file in _FILES:
        for service in file.service:
            for method in service.method:
                name = f"{service.name}/{method.name}"
                bind = getattr(channel, f"{arity[method.client_streaming]}_{arity[method.server_streaming]}")
                request, response = _CLASSES[method.input_type], _CLASSES[method.output_type]
                found[name] = bind(f"/{file.package}.{name}", request.SerializeToString, response.FromString)
    return found
