//! Two executors, each in its own network namespace, of which one is killed during the program.
//! Scheduler and driver are in a third namespace with the bridge, so the host's network is unused.

use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use rdd::internal::cluster_protocol::{
    Connection, CredentialsDirectory, Gateway, Request, Status, from_bytes, greet, parse_address,
    read_frame, write_frame,
};
use test_support::require;

use crate::support::{SERVER, Server, as_user, program, results, succeed, wait_until};

#[test]
fn pagerank_survives_a_killed_executor() {
    let arguments = ["--edges=50000", "--iterations=4"];
    check(
        "pagerank_survives_a_killed_executor",
        "pagerank",
        &arguments,
        true,
    );
}

#[test]
fn log_mining_survives_a_killed_executor() {
    let arguments = ["--lines=50000", "--kill-worker-at=0"];
    check(
        "log_mining_survives_a_killed_executor",
        "log-mining",
        &arguments,
        false,
    );
}

/// Runs `example` while an executor is killed. If `has_credentials` is `false`, the servers are
/// started with the arguments of a release that predates TLS.
fn check(test: &str, example: &str, arguments: &[&str], has_credentials: bool) {
    let Some(example) = std::env::var_os("EXAMPLE_IN_NAMESPACE") else {
        require!(program "ip");
        let unshare = || {
            let mut command = Command::new("unshare");
            command.args(["--net", "--map-root-user"]);
            command
        };
        let permitted = unshare()
            .arg("true")
            .status()
            .is_ok_and(|status| status.success());
        require!(
            "root",
            permitted
                .then_some(())
                .ok_or("cannot create a network namespace")
        );
        let output = succeed(
            unshare()
                .arg(std::env::current_exe().unwrap())
                .args(["--exact", &format!("namespaces::{test}")])
                .env("EXAMPLE_IN_NAMESPACE", program(example)),
        );
        assert!(output.contains(" 1 passed"), "{output}");
        return;
    };
    shell("ip link set lo up; ip link add br0 up type bridge; ip addr add 192.0.2.1/24 dev br0");
    let homes = tempfile::tempdir().unwrap();
    let [scheduler_home, executor_home, log] =
        ["scheduler", "executor", "log"].map(|name| homes.path().join(name));
    let issued = executor_home.join("rdd-ballista");
    if has_credentials {
        succeed(
            as_user(&scheduler_home, SERVER)
                .arg("credentials")
                .arg(&issued),
        );
    }
    let mut scheduler = Server::start(
        as_user(&scheduler_home, SERVER)
            .args(["cluster", "--listen=192.0.2.1:0", "--executors=0"])
            .stderr(std::fs::File::create(&log).unwrap()),
    );
    let address = scheduler.first_line();
    assert_eq!(
        std::fs::read_to_string(log).unwrap().contains("no TLS"),
        !has_credentials
    );
    let [_survivor, victim] = [2, 3].map(|host| start_executor(host, &address, &executor_home));
    let proxy = Arc::new(Proxy {
        gateway: parse_address(&address).unwrap().to_owned(),
        credentials: CredentialsDirectory {
            path: Some(issued),
            requires_tls: has_credentials,
        },
        victim: Mutex::new(Some(victim)),
    });
    proxy.await_slots(2);

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("--address=ballista://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for driver in listener.incoming() {
            let proxy = proxy.clone();
            std::thread::spawn(move || proxy.relay(driver.unwrap()));
        }
    });
    let remote = succeed(as_user(homes.path(), &example).args(arguments).arg(address));
    assert_eq!(
        results(&remote),
        results(&succeed(Command::new(&example).args(arguments)))
    );
    assert!(
        remote.contains(" 1 workers lost") || remote.contains(" 1 lost workers"),
        "{remote}"
    );
}

fn shell(script: &str) {
    succeed(Command::new("sh").args(["-ec", script]));
}

fn start_executor(host: u8, address: &str, home: &Path) -> Server {
    // The script first waits for EOF on its standard input, by which time its network interface
    // exists.
    let script = format!(
        "echo; cat; ip link set lo up; ip link set eth0 up; \
         ip addr add 192.0.2.{host}/24 dev eth0; exec \"$0\" executor {address} --slots=1"
    );
    let mut server = Server::start(
        as_user(home, "unshare")
            .args(["--net", "sh", "-ec", &script, SERVER])
            .stdin(Stdio::piped()),
    );
    server.first_line();
    let process = server.child.id();
    shell(&format!(
        "ip link add veth{host} up master br0 type veth peer name eth0 netns {process}"
    ));
    server.child.stdin = None;
    server
}

/// Relays the driver's connections, to kill the victim when it holds blocks that are still needed.
struct Proxy {
    gateway: String,
    credentials: CredentialsDirectory,
    victim: Mutex<Option<Server>>,
}

impl Proxy {
    fn await_slots(&self, slots: usize) {
        let mut monitor = Gateway::connect_with(&self.gateway, &self.credentials).unwrap();
        wait_until(|| monitor.call::<Status>(&Request::Status).unwrap().slots == slots);
    }

    fn relay(&self, mut driver: TcpStream) {
        let socket = TcpStream::connect(&self.gateway).unwrap();
        let (mut gateway, _) = Connection::open(socket, &self.credentials).unwrap();
        greet(&driver).unwrap();
        let has_blocks = |victim: &mut Server| {
            let blocks = format!(
                "{}/*/session-*/**/*.arrow",
                victim.directory.path().display()
            );
            glob::glob(&blocks).unwrap().count() > 0
        };
        while let Ok(request) = read_frame(&mut driver) {
            write_frame(&mut gateway, &request).unwrap();
            if matches!(from_bytes(&request).unwrap(), Request::Run(3.., _))
                && self.victim.lock().unwrap().take_if(has_blocks).is_some()
            {
                self.await_slots(1);
            }
            write_frame(&mut driver, &read_frame(&mut gateway).unwrap()).unwrap();
        }
    }
}
