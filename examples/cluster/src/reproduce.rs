//! The command line that reproduces a run.

use linux_guests::initramfs::quoted;
use vm_cluster::Scenario;

/// Rewrites `arguments` into a command with one fixed seed and schedule.
pub(crate) fn command_line(
    arguments: impl IntoIterator<Item = String>,
    Scenario { seed, schedule }: &Scenario,
) -> String {
    let mut command = "cluster".to_owned();
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        let name = argument.split('=').next().unwrap_or_default();
        if ["--seed", "--seeds", "--faults"].contains(&name) {
            if name == argument {
                arguments.next();
            }
            continue;
        }
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./=:".contains(&byte);
        command.push(' ');
        match !argument.is_empty() && argument.bytes().all(is_plain) {
            true => command += &argument,
            false => command += &quoted(&argument),
        }
    }
    command + &format!(" --seed {seed} --faults {}", quoted(&schedule.to_string()))
}

#[cfg(test)]
mod tests {
    use vm_cluster::Schedule;

    use super::*;

    #[test]
    fn command_pins_seed_and_schedule() {
        let arguments = ["--seeds", "20", "--seed=4", "redis", "--start", "a 'b'"];
        let scenario = Scenario {
            seed: 7,
            schedule: Schedule::parse("cut n1 @2+1; kill n2 @3+0").unwrap(),
        };
        assert_eq!(
            command_line(arguments.map(str::to_owned), &scenario),
            r"cluster redis --start 'a '\''b'\''' --seed 7 --faults 'cut n1 @2+1; kill n2 @3+0'"
        );
    }
}
