//! The integration tests. They form one binary, so that shared code is compiled once.

mod common;
mod damage;
mod failover;
mod hosts;
mod joining;
mod logs;
mod machine;
mod takeover;
mod timeline;
