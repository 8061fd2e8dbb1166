//! Seeds one after the other until one of them fails, and what of its schedule that takes.

use anyhow::Result;
use linux_guests::initramfs::quoted;
use linux_guests::output;

use crate::args::Plan;
use crate::lab::Lab;
use crate::schedule::Schedule;

/// A seed that fails with what goes wrong in it.
pub(crate) struct Found {
    pub(crate) seed: u64,
    pub(crate) schedule: Schedule,
}

/// The first of `count` seeds that fails, if any does, with no more going wrong than that takes.
pub(crate) fn search(lab: &mut Lab, plan: &Plan, first: u64, count: u64) -> Result<Option<Found>> {
    for seed in first..first.saturating_add(count) {
        let schedule = plan.schedule(seed);
        let run = lab.run(seed, &schedule, plan.length, |_| {})?;
        output::complain(format_args!("seed {seed}: {}; {schedule}", run.summary()));
        if !run.is_well() {
            let fails = |schedule: &Schedule| {
                let run = lab.run(seed, schedule, plan.length, |_| {})?;
                let how = if run.is_well() { "passes" } else { "fails" };
                output::complain(format_args!("  {how} with no more than: {schedule}"));
                Ok(!run.is_well())
            };
            let schedule = shrink(schedule, fails)?;
            return Ok(Some(Found { seed, schedule }));
        }
    }
    Ok(None)
}

/// Leaves out what a failure does not take, and shortens the rest.
fn shrink(
    mut schedule: Schedule,
    mut fails: impl FnMut(&Schedule) -> Result<bool>,
) -> Result<Schedule> {
    let mut index = 0;
    while index < schedule.0.len() {
        let mut less = schedule.clone();
        less.0.remove(index);
        if fails(&less)? {
            schedule = less;
        } else {
            index += 1;
        }
    }
    for index in 0..schedule.0.len() {
        while let Some(half) = schedule.0[index].halved() {
            let mut shorter = schedule.clone();
            shorter.0[index] = half;
            if !fails(&shorter)? {
                break;
            }
            schedule = shorter;
        }
    }
    Ok(schedule)
}

/// The command that repeats it: that of this process, with one seed and one schedule.
pub(crate) fn again(
    arguments: impl IntoIterator<Item = String>,
    Found { seed, schedule }: &Found,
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
    use super::*;

    #[test]
    fn a_schedule_shrinks_to_what_matters() {
        let schedule = "pause n0 @1+4; cut n1 @2+8; kill n2 @3+0; cut n2 @4+4";
        let schedule = Schedule::parse(schedule).unwrap();
        let mut tries = 0;
        // It takes a second of n1's cut, and n2's death.
        let fails = |schedule: &Schedule| {
            tries += 1;
            let text = schedule.to_string();
            let cut = schedule.0.iter().map(|trouble| trouble.fault());
            let cut = cut.filter(|fault| fault.during.start == 2_000_000_000);
            let length: u64 = cut.map(|fault| fault.during.end - fault.during.start).sum();
            Ok(text.contains("kill") && length >= 1_000_000_000)
        };
        let shrunk = shrink(schedule, fails).unwrap();
        assert_eq!(shrunk.to_string(), "cut n1 @2+1; kill n2 @3+0");
        assert!(tries < 12, "{tries}");
        let arguments = ["--seeds", "20", "--seed=4", "redis", "--start", "a 'b'"];
        let found = Found {
            seed: 7,
            schedule: shrunk,
        };
        assert_eq!(
            again(arguments.map(str::to_owned), &found),
            r"cluster redis --start 'a '\''b'\''' --seed 7 --faults 'cut n1 @2+1; kill n2 @3+0'"
        );
    }
}
