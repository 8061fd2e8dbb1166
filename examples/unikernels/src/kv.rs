//! Benchmarks an in-memory key-value unikernel against Debian's Redis.

use std::time::Duration;

use anyhow::Result;
use comfy_table::Table;

use crate::debian_server::{Forms, Program, Service};
use crate::guest::{Description, Guest};
use crate::image::Image;
use crate::load::{Exchange, KeyValue, Load};
use crate::rates::{new_table, rates, row};
use crate::{process, program};

/// Describes a server guest that runs the image `kv`.
///
/// # Errors
///
/// When it cannot be built.
pub fn description(image: &Image, memory: u64) -> Result<Description> {
    Ok(Description {
        kernel: image.kernel()?,
        initrd: None,
        command_line: format!("ip=10.0.2.15/24 maxmemory={}", max_memory(memory)),
        memory,
        disk: None,
        port: 6379,
        ready: "ready on".into(),
        shown: false,
    })
}

/// The `maxmemory` of a guest with `memory` bytes. The rest is for clients and growing tables.
fn max_memory(memory: u64) -> u64 {
    (2 << 20) + memory.saturating_sub(8 << 20) / 4 * 3
}

/// Benchmarks the image `kv`, and Debian's Redis as a unikernel, in a guest, in a container of that
/// guest, and on the host.
///
/// # Errors
///
/// When a server fails, or Debian's packages are unavailable.
pub fn table(memory: u64, load: Load, runs: usize) -> Result<Table> {
    let exchanges: [(&str, &dyn Exchange); 2] = [("SET", &KeyValue::Set), ("GET", &KeyValue::Get)];
    let mut table = new_table(&exchanges);
    let image = Image::build("kv")?;
    let guest = Guest::start(description(&image, memory)?, TIMEOUT)?;
    let measured = rates(guest.address, Some(&guest), &exchanges, load, runs)?;
    row(&mut table, "unikernel", Some((&guest, memory)), &measured);
    drop(guest);

    let forms = forms()?;
    for (name, description) in [
        ("redis-server as it is, unikernel", forms.unikernel),
        ("redis-server, Debian guest", forms.guest),
        ("redis-server, container in that guest", forms.container),
    ] {
        let memory = description.memory;
        let guest = Guest::start(description, TIMEOUT)?;
        let measured = rates(guest.address, Some(&guest), &exchanges, load, runs)?;
        row(&mut table, name, Some((&guest, memory)), &measured);
    }

    let native = forms.program.native(|port| {
        let arguments = format!("--port {port} --bind 127.0.0.1 --appendonly no --save");
        let arguments = arguments.split(' ').chain([""]);
        arguments.map(str::to_owned).collect()
    })?;
    let measured = rates(native.address, None, &exchanges, load, runs)?;
    row(&mut table, "redis-server, this host", None, &measured);
    Ok(table)
}

/// Prepares Debian's Redis in each of the compared deployments.
///
/// # Errors
///
/// When the image cannot be built, or a package cannot be downloaded.
pub fn forms() -> Result<Forms> {
    let redis = program::Program::of_packages(&["redis-server"], "redis-server")?;
    let redis = redis.arguments(ARGUMENTS.split(' ')).arguments([""]);
    let unikernel = process::server(&redis, REDIS_MEMORY, 6379, REDIS.ready)?;
    Program::redis()?.forms(unikernel, REDIS, DEBIAN_MEMORY)
}

/// The published figures for the rows of [`table`]: means of the authors' measurements.
pub const PUBLISHED: &str = "Unikraft's figure 12, in million GET/s: unikernel 2.68, bare Linux \
    2.44, Docker 1.95, Linux guest 1.54";
const ARGUMENTS: &str = "--port 6379 --protected-mode no --appendonly no --save";
const REDIS_MEMORY: u64 = 64 << 20;
const REDIS: Service<'_> = Service {
    script: "exec /bin/redis-server --port 6379 --protected-mode no --save '' --appendonly no",
    files: &[],
    ready: "Ready to accept connections",
    port: 6379,
};
const TIMEOUT: Duration = Duration::from_secs(120);
const DEBIAN_MEMORY: u64 = 256 << 20;
