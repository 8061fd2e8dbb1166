//! Two executors, each in its own network namespace, of which one is killed during the program.
//! Scheduler and driver are in a third namespace with the bridge, so the host's network is unused.

use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

use rdd::cluster_protocol::{
    Gateway, Request, Status, from_bytes, greet, parse_address, read_frame, write_frame,
};
use test_support::require;

use crate::support::{SERVER, Server, program, results, succeed, wait_until};

#[test]
fn pagerank_survives_a_killed_executor() {
    let arguments = ["--edges=50000", "--iterations=4"];
    check(
        "pagerank_survives_a_killed_executor",
        "pagerank",
        &arguments,
    );
}

#[test]
fn log_mining_survives_a_killed_executor() {
    let arguments = ["--lines=50000", "--kill-worker-at=0"];
    check(
        "log_mining_survives_a_killed_executor",
        "log-mining",
        &arguments,
    );
}

fn check(test: &str, example: &str, arguments: &[&str]) {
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
    let (_scheduler, address) = Server::cluster("192.0.2.1:0", "0");
    let [_survivor, victim] = [2, 3].map(|host| start_executor(host, &address));
    let gateway = parse_address(&address).unwrap().to_owned();
    let mut monitor = Gateway::connect(&gateway).unwrap();
    wait_until(|| monitor.call::<Status>(&Request::Status).unwrap().slots == 2);

    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("--address=ballista://{}", proxy.local_addr().unwrap());
    let proxy = std::thread::spawn(move || kill_in_third_stage(&proxy, &gateway, victim));
    let remote = succeed(Command::new(&example).args(arguments).arg(address));
    proxy.join().unwrap();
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

fn start_executor(host: u8, address: &str) -> Server {
    // Waits for the end of its input, by which time the interface exists.
    let script = format!(
        "echo; cat; ip link set lo up; ip link set eth0 up; \
         ip addr add 192.0.2.{host}/24 dev eth0; exec \"$0\" executor {address} --slots=1"
    );
    let mut server = Server::start(
        Command::new("unshare")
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

/// Relays the driver's connection, to know when the victim holds blocks that are still needed.
fn kill_in_third_stage(listener: &TcpListener, gateway: &str, victim: Server) {
    let (mut driver, _) = listener.accept().unwrap();
    let mut gateway = TcpStream::connect(gateway).unwrap();
    greet(&driver).and_then(|()| greet(&gateway)).unwrap();
    let mut victim = Some(victim);
    while let Ok(request) = read_frame(&mut driver) {
        write_frame(&mut gateway, &request).unwrap();
        if let Request::Run(3, _) = from_bytes(&request).unwrap() {
            let victim = victim.take().unwrap();
            let blocks = format!(
                "{}/*/session-*/**/*.arrow",
                victim.directory.path().display()
            );
            assert!(glob::glob(&blocks).unwrap().count() > 0);
        }
        write_frame(&mut driver, &read_frame(&mut gateway).unwrap()).unwrap();
    }
    assert!(victim.is_none());
}
