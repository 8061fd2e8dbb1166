#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod backup;
mod digest;
mod event;
mod head;
mod header;
mod outbox;
mod pos;
mod primary;
mod record;
mod replay;
mod timeline;
mod varint;
mod wires;

pub use backup::{Backup, BackupRole, Progress};
pub use digest::Digest;
pub use event::{Event, Frames};
pub use head::Ending;
pub use header::{Difference, Header, OpenError, VERSION};
pub use outbox::Outbox;
pub use pos::Pos;
pub use primary::{Ack, Primary, PrimaryRole};
pub use record::Recorder;
pub use replay::{Look, Replayer};
pub use timeline::{Plan, Spacing, Timeline};
pub use wires::{Deadline, Mark, WireState};
