#![doc = include_str!("../README.md")]
#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    clippy::cast_sign_loss,
    reason = "registers and their parts are reinterpreted throughout"
)]

pub mod case;
pub mod compare;
mod encode;
pub mod forms;
mod generate;
pub mod host;
mod operands;
mod rng;
pub mod run;
pub mod segments;
mod values;
