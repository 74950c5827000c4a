"""The suites that run the unmodified clients and tools of other brokers."""
