//! The fault that replication does not tolerate: a bug in the guest, which both copies have.

use anyhow::{Result, ensure};
use linux_guests::output::say;

use super::Demo;

/// Makes a client send the request that crashes the guest, and waits until it has crashed on both
/// hosts.
pub(super) fn show(mut demo: Demo) -> Result<()> {
    let address = demo.address.clone();
    demo.add_backup(&address, &[])?;
    demo.let_clients_ask();
    say("a client sends a request that crashes the guest's kernel");
    demo.clients.send_fatal();
    for side in &mut demo.sides {
        let name = side.name.clone();
        let words = side.wait_for_end()?;
        ensure!(
            words.contains("the guest has ended"),
            "host {name} failed: {words}"
        );
        say(format_args!("the guest of host {name} has crashed"));
    }
    say(format_args!(
        "the service is lost after {} answers: the backup got the same input, and has the same bug. \
         Replication helps only against hosts that stop",
        demo.clients.finish()?.answers.len()
    ));
    Ok(())
}
