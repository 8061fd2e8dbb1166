//! Forks of one VM must produce different random numbers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use example_unikernels::image::Image;
use example_unikernels::on_demand::{Front, Policy};
use example_unikernels::process;
use example_unikernels::program::Program;
use machine::Machine;
use machine::boot::StartState;
use machine::kernel::allocate_ram;
use test_support::require;

const MEMORY: u64 = 64 << 20;

/// `od` reads /dev/urandom in chunks of 4 KiB, and prints 256 lines per chunk. Forks therefore
/// print the same lines until they have used up the data that was read before the fork.
#[test]
fn fork_randomness_depends_on_generation_id() {
    let program = Program::of_host("od").unwrap();
    let program = program.arguments(["-An", "-v", "-tx1", "/dev/urandom"]);
    let mut machine = Machine::builder(Image::build("linux").unwrap().kernel().unwrap())
        .initrd(program.archive().unwrap())
        .command_line(&program.command_line())
        .memory(MEMORY)
        .generation_id([1; 16])
        .build()
        .unwrap();
    while machine.console().lines().count() < 10 {
        assert_eq!(machine.run_for(100_000), None, "{}", machine.console());
    }
    let point = machine.fork_point().unwrap();
    let lines = |id: [u8; 16]| {
        let ram = allocate_ram(MEMORY).unwrap();
        let fork = Machine::loaded(ram, StartState::reset()).generation_id(id);
        let mut fork = fork.fork(&point).unwrap();
        assert!(fork.renew_generation(id));
        while fork.console().lines().count() < 600 {
            assert_eq!(fork.run_for(1_000_000), None, "{}", fork.console());
        }
        let console = fork.console();
        console
            .lines()
            .take(600)
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let (one, other) = (lines([2; 16]), lines([3; 16]));
    assert_eq!(one, lines([2; 16]), "a run repeats");
    assert_eq!(one[..200], other[..200], "drawn before the fork");
    let same = one[512..].iter().filter(|line| other.contains(line));
    assert_eq!(same.count(), 0);
    // A fork that keeps its generation ID also diverges from a fork with a new ID, once the data
    // read before the fork is used up.
    assert_eq!(lines([1; 16])[..200], one[..200]);
    assert_ne!(lines([1; 16])[512..], one[512..]);
}

/// nginx's request IDs come from OpenSSL, which seeds itself at the first request.
#[test]
#[ignore = "system test"]
fn on_demand_guests_generate_different_random_ids() {
    require!(program "apt-get");
    let settings = "daemon off; master_process off; events {}
        http { access_log off; server { listen 80; location / { return 200 $request_id; } } }";
    let nginx = Program::of_packages(&["nginx"], "nginx").unwrap();
    let nginx = nginx
        .file("/etc/nginx/own.conf", settings.into())
        .arguments(["-c", "/etc/nginx/own.conf"]);
    let server = process::server(&nginx, MEMORY, 80, "").unwrap();
    let policy = Policy {
        guests: 4,
        idle: Duration::ZERO,
        is_per_client: true,
    };
    let front = Front::start(server, &[0], policy).unwrap();
    let mut ids: Vec<_> = (0..8)
        .map(|_| {
            let mut client = TcpStream::connect(front.addresses[0]).unwrap();
            client.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
            let mut answer = String::new();
            client.read_to_string(&mut answer).unwrap();
            let (_, id) = answer.split_once("\r\n\r\n").unwrap();
            assert_eq!(id.len(), 32, "{answer}");
            id.to_owned()
        })
        .collect();
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), 8, "{ids:?}");
}
