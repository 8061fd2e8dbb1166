//! Boots a minimal guest that prints a greeting: `cargo run -p machine --example hello`.

use machine::{Machine, greeting};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut machine = Machine::builder(greeting("hello from the guest\n")).build()?;
    machine.run_until("guest")?;
    machine.run_to_end()?;
    eprint!("{}", machine.console());
    Ok(())
}
