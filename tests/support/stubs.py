"""Stubs and handlers for the services that have no ``*_pb2_grpc`` module. They use none of the library's code."""

from types import SimpleNamespace
from typing import Any

import grpc
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message_factory import GetMessageClass


def _get_kind(method: MethodDescriptor) -> str:
    return "_".join("stream" if streams else "unary" for streams in (method.client_streaming, method.server_streaming))


def make_stub(service: ServiceDescriptor, channel: grpc.aio.Channel) -> SimpleNamespace:
    """Return an object with the same methods as a generated stub."""
    calls = {
        method.name: getattr(channel, _get_kind(method))(
            f"/{service.full_name}/{method.name}",
            request_serializer=GetMessageClass(method.input_type).SerializeToString,
            response_deserializer=GetMessageClass(method.output_type).FromString,
        )
        for method in service.methods
    }
    return SimpleNamespace(**calls)


def add_servicer(service: ServiceDescriptor, servicer: object, server: Any) -> None:
    """Register ``servicer`` as the generated function would. It must have every method of ``service``."""
    handlers = {
        method.name: getattr(grpc, f"{_get_kind(method)}_rpc_method_handler")(
            getattr(servicer, method.name),
            request_deserializer=GetMessageClass(method.input_type).FromString,
            response_serializer=GetMessageClass(method.output_type).SerializeToString,
        )
        for method in service.methods
    }
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service.full_name, handlers),))
    server.add_registered_method_handlers(service.full_name, handlers)
