//! Operates three real processes, and lets the linearizability checker judge what clients see.

mod cluster;
mod defaults;
mod faults;
mod life_cycle;
mod plain_sqlite;
mod simulation;
mod statements;
mod upgrade;
