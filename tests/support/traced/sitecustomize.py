"""Traces gRPC in every Python process that has this directory on its path. ``TEST_TRACER`` names the tracer."""

import os

if os.environ["TEST_TRACER"] == "opentelemetry":
    from opentelemetry import trace
    from opentelemetry.instrumentation.auto_instrumentation import initialize
    from opentelemetry.sdk.trace import TracerProvider

    trace.set_tracer_provider(TracerProvider())
    initialize(swallow_exceptions=False)  # This is what the command opentelemetry-instrument runs.
else:
    import sentry_sdk
    from sentry_sdk.integrations.grpc import GRPCIntegration

    # Without a DSN, nothing is sent.
    sentry_sdk.init(dsn="", integrations=[GRPCIntegration()], auto_enabling_integrations=False, traces_sample_rate=1)
