//! Debian's servers under KVM, as in Unikraft's figures 12 and 13. The KVM host is an emulated
//! Debian, in which this program runs again as VMM and client. That host's clock counts
//! instructions, so the rates do not depend on the real host.

use std::io::{Write, stdout};
use std::net::{Ipv4Addr, SocketAddr};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, ValueEnum};
use comfy_table::{Table, presets};
use example_support::under_kvm::{self, Outer};
use example_unikernels::debian_server::Forms;
use example_unikernels::load::{Exchange, KeyValue, Load};
use example_unikernels::rates::rates;
use example_unikernels::{kv, web};
use linux_guests::initramfs::quoted;
use linux_guests::outside::Outside;
use machine::Stop;
use machine::devices::Chipset;
use machine::engines::{Engine, KvmEngine};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Server {
    Redis,
    Nginx,
}

/// Options of the hidden subcommand that runs inside the KVM host.
#[derive(Debug, Args)]
pub(crate) struct Inner {
    server: Server,
    port: u16,
    clients: usize,
    pipeline: usize,
    requests: usize,
    /// Boot the server's guest with this many bytes of RAM. Otherwise the server runs on the host.
    #[arg(requires_all = ["command_line", "ready"])]
    memory: Option<u64>,
    command_line: Option<String>,
    ready: Option<String>,
}

/// Measures a server's throughput on the KVM host, as a unikernel, and in a Debian guest.
pub(crate) fn table(server: Server, load: Load) -> Result<Table> {
    let (name, forms, header): (_, Forms, &[_]) = match server {
        Server::Redis => ("redis", kv::forms()?, &["SET/s", "GET/s"]),
        Server::Nginx => ("nginx", web::forms()?, &["GET/s"]),
    };
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([name].iter().chain(header));
    let client = format!(
        "{THIS_PROGRAM} inner {name} {} {} {} {}",
        forms.guest.port, load.clients, load.pipeline, load.requests
    );
    let mut row = |name: &str, mut host: Outer, command: &str| -> Result<()> {
        eprintln!("measuring: {name}");
        let (printed, code) = host.0.command(&format!("ip link set lo up; {command}"))?;
        let rates = printed.lines().find_map(|line| line.strip_prefix(RATES));
        let rates = rates.with_context(|| format!("{name}: exit code {code}: {printed}"))?;
        table.add_row([name].into_iter().chain(rates.split_whitespace()));
        Ok(())
    };
    let host = Outer::boot(&forms.unikernel.kernel, &forms.archive)?;
    let ready = quoted(&forms.guest.ready);
    let start = format!("{START}; until grep -q {ready} /tmp/log; do sleep 0.1; done");
    row("bare Linux", host, &format!("{start}; {client}"))?;
    for (name, guest) in [
        ("unikernel under KVM", forms.unikernel),
        ("Debian guest under KVM", forms.guest),
    ] {
        let host = Outer::boot(&guest.kernel, &guest.initrd.unwrap_or_default())?;
        let (line, ready) = (quoted(&guest.command_line), quoted(&guest.ready));
        row(
            name,
            host,
            &format!("{client} {} {line} {ready}", guest.memory),
        )?;
    }
    Ok(table)
}

impl Inner {
    /// Prints the server's rates.
    pub(crate) fn run(&self) -> Result<()> {
        let (Some(memory), Some(line), Some(ready)) =
            (self.memory, &self.command_line, &self.ready)
        else {
            return self.measure(self.port);
        };
        let mut network = Outside::new()?;
        let port = network.forward(0, self.port)?;
        let guest = under_kvm::inner()?.command_line(line).memory(memory);
        let guest = guest.network_to(network).engine_by(|ram, start| {
            let engine = KvmEngine::with_processors(1, ram, start, Chipset::Acpi)?;
            Ok(Engine::Kvm(Box::new(engine)))
        });
        let mut guest = guest.build()?;
        guest.run_until(ready)?;
        thread::scope(|scope| {
            let client = scope.spawn(|| self.measure(port));
            while !client.is_finished() {
                let stop = guest.run(Duration::from_millis(100))?;
                ensure!(stop == Stop::TimeLimit, "the guest has ended: {stop:?}");
            }
            client.join().map_err(|_| anyhow!("the client panicked"))?
        })
    }

    fn measure(&self, port: u16) -> Result<()> {
        let page = web::page();
        let exchanges: &[(&str, &dyn Exchange)] = match self.server {
            Server::Redis => &[("SET", &KeyValue::Set), ("GET", &KeyValue::Get)],
            Server::Nginx => &[("GET", &page)],
        };
        let load = Load {
            clients: self.clients,
            pipeline: self.pipeline,
            requests: self.requests,
        };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let rates = rates(address, None, exchanges, load, 1)?;
        let rates = rates.iter().map(|rate| format!("{:.0}", rate.per_second));
        writeln!(stdout(), "{RATES}{}", rates.collect::<Vec<_>>().join(" "))?;
        Ok(())
    }
}

const THIS_PROGRAM: &str = "/inner/ld-linux* --library-path /inner /inner/program";
/// Unpacks the server's files, and starts it.
const START: &str = "cd /; cpio -idu < /inner/initrd; (sh /etc/service > /tmp/log 2>&1 &)";
const RATES: &str = "requests a second: ";
