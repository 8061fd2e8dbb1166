//! Runs the nodes and the client as processes on this host.

use anyhow::Result;
use example_support::demo::Demo;

pub(crate) fn run() -> Result<()> {
    let mut demo = Demo::new()?;
    let addresses = demo.addresses(3)?;
    let start = |demo: &mut Demo, name: &str, how: &str| {
        let id = name.trim_start_matches("node ");
        demo.start(
            name,
            &format!("node --id {id} --data {id} --start {how} {addresses}"),
        )
    };
    for (name, how) in [
        ("node 1", "bootstrap"),
        ("node 2", "join"),
        ("node 3", "join"),
    ] {
        start(&mut demo, name, how)?;
    }
    let leader = demo
        .wait_for(|event| event.text.starts_with("leads"))?
        .source;

    // The command is committed, but the leader never answers. It must be neither lost nor repeated.
    demo.start("client", &format!("client --last 4 {addresses}"))?;
    let event = demo.wait_for(|event| event.source == leader && event.text == "applies 3")?;
    demo.kill(event, "before it can answer")?;
    demo.wait_for_exit("client")?;

    // The old leader replays its log, and gets the command that it has missed from the new one.
    start(&mut demo, &leader, "reopen")?;
    demo.wait_for(|event| event.source == leader && event.text == "applies 4")?;
    demo.start("client", &format!("client --first 5 --last 5 {addresses}"))?;
    demo.wait_for_exit("client")?;
    demo.say("OK: each number was appended exactly once")
}
