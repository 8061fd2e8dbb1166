//! Builds all integration tests as one binary.
