#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

#[cfg(feature = "charts")]
pub mod bars;
#[cfg(feature = "charts")]
pub mod chart;
#[cfg(feature = "cli")]
pub mod cli;
#[cfg(feature = "code-file")]
pub mod code_file;
#[cfg(feature = "demo")]
pub mod demo;
#[cfg(all(feature = "cli", feature = "demo"))]
pub mod demo_tests;
#[cfg(feature = "load")]
pub mod load;
#[cfg(feature = "metrics")]
pub mod metrics;
pub mod program;
#[cfg(feature = "under-kvm")]
pub mod under_kvm;

/// Runs the sample on the front page as a test.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct FrontPage;
