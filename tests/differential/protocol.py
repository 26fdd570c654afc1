"""Compiles the project's .proto files at run time, and calls their methods by name."""

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

FILES = ("tikv/tikvpb.proto", "pd/pdpb.proto", "pd/keyspacepb.proto")
SERVICES = ("tikvpb.Tikv", "pdpb.PD", "keyspacepb.Keyspace")
TIMEOUT_SECONDS = 20


class Protocol:
    def __init__(self, directory: Path) -> None:
        with tempfile.NamedTemporaryFile() as output:
            protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--include_imports"]
            subprocess.run([*protoc, f"-o{output.name}", *FILES], cwd=directory, check=True)
            files = descriptor_pb2.FileDescriptorSet.FromString(output.read()).file

        pool = descriptor_pool.DescriptorPool()
        for file in files:
            pool.Add(file)
        services = [pool.FindServiceByName(name) for name in SERVICES]
        self.stubs: dict[tuple[grpc.Channel, str], Any] = {}
        self.methods = {method.name: method for service in services for method in service.methods}

    def is_store_call(self, call: str) -> bool:
        return bool(self.methods[call].containing_service.name == "Tikv")

    def request(self, call: str, **fields: Any) -> Any:
        return message_factory.GetMessageClass(self.methods[call].input_type)(**fields)

    def start(self, channel: grpc.Channel, call: str, request: Any) -> Any:
        """Sends a unary request, and returns its future."""
        return self._stub(channel, call).future(request, timeout=TIMEOUT_SECONDS)

    def call(self, channel: grpc.Channel, call: str, request: Any) -> Any:
        """Sends one request, also on a stream, and returns the first response."""
        stub = self._stub(channel, call)
        if self.methods[call].client_streaming:
            return next(stub(iter([request]), timeout=TIMEOUT_SECONDS))
        return stub(request, timeout=TIMEOUT_SECONDS)

    def call_in_batch(self, channel: grpc.Channel, call: str, request: Any) -> Any:
        """Sends a store's request on a `BatchCommands` stream, if that has a field for it."""
        batch = self.request("BatchCommands", request_ids=[1])
        entry = batch.requests.add()
        names = [it.name for it in entry.DESCRIPTOR.fields if it.message_type is request.DESCRIPTOR]
        if not names:
            return self.call(channel, call, request)
        getattr(entry, names[0]).CopyFrom(request)
        return getattr(self.call(channel, "BatchCommands", batch).responses[0], names[0])

    def _stub(self, channel: grpc.Channel, call: str) -> Any:
        if (channel, call) not in self.stubs:
            method = self.methods[call]
            bind: Any = channel.stream_stream if method.client_streaming else channel.unary_unary
            self.stubs[channel, call] = bind(
                f"/{method.containing_service.full_name}/{call}",
                request_serializer=lambda request: request.SerializeToString(),
                response_deserializer=message_factory.GetMessageClass(
                    method.output_type
                ).FromString,
            )
        return self.stubs[channel, call]


def connect(address: str) -> grpc.Channel:
    options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
    return grpc.insecure_channel(address, options=options)
