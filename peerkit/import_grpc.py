"""Imports gRPC with its fork handlers disabled. Import this module before ``grpc``. See :mod:`peerkit.forks`."""

from peerkit.forks import import_grpc

import_grpc()
