//! The `run`, `count` and `races` subcommands. Each option is defined once, in [`Config`], and each
//! subcommand selects the options that it supports.
//!
//! A command line is parsed twice. The first pass uses [`command`], which has only the subcommand's
//! options and rejects all others. The second pass, [`parse`], uses the complete definition, which
//! includes the conflicts and all defaults.

use std::ffi::OsString;

use clap::builder::Resettable::Reset;
use clap::{Arg, Command, CommandFactory, ValueHint};

use super::help;
use crate::config::{Config, Mode};

/// A subcommand's help texts and the options that it accepts. Each option list is a string of
/// space-separated argument IDs.
struct Spec {
    name: &'static str,
    about: &'static str,
    description: &'static str,
    example: &'static str,
    /// The options that the short help shows.
    common: &'static str,
    /// The options that only the long help shows, in addition to [`SHARED`].
    rare: &'static str,
}

/// The options of all three subcommands.
const SHARED: &str = "setup guest kernel cmdline append load net net_delay net_intx net_queues rng \
    gpu ac97 iommu memory cpus cpu v3 rdrand ns_per_instruction translate_after \
    no_translation_cache";

/// The options for developing the VMM, which no help shows.
const HIDDEN: &str = "plant_dma net_intx net_delay test_device clusters machine turns \
    translate_after check no_unpack";

const RUN: Spec = Spec {
    name: "run",
    about: "Boot Linux, and run a host program or a shell in it",
    description: help::RUN,
    example: "-k 6.1 -- make test",
    common: "command user isolate timeout kernel share private net_outside memory cpus \
        threads fail_on_warning",
    rare: "run cold warm install env grace no_sandbox allow_oops kernel_log \
        expect timeout_code verbose counters initrd module firmware option_rom \
        write_initrd no_unpack disk root host_tools forward net_tap plant_dma console balloon \
        screen sound qmp test_device engine svm vmx direct clusters machine icount turns check \
        save restore record replay until gdb perf_map share_protocol warm_into",
};

const COUNT: Spec = Spec {
    name: "count",
    about: "Count a program's instructions, identically in each run",
    description: help::COUNT,
    example: "--results counts.json -- cargo bench",
    common: "command results baseline threshold env kernel memory timeout",
    rare: "sample user timeout_code verbose share share_protocol turns no_sandbox allow_oops \
        count_into count_in count_pass warm_into",
};

const RACES: Spec = Spec {
    name: "races",
    about: "Search for races in the kernel",
    description: help::RACES,
    example: "--load snd-seq -- ./reproducer",
    common: "command run races max_races pairs data_races report check_race kernel load",
    rare: "source no_unpack balloon svm vmx",
};

fn spec(mode: Mode) -> Spec {
    match mode {
        Mode::Run => RUN,
        Mode::Count => COUNT,
        Mode::Races => RACES,
    }
}

/// Builds the clap definition of the subcommand, with only the options that it supports.
pub(super) fn command(mode: Mode) -> Command {
    let spec = spec(mode);
    let definition = full_definition(mode);
    let options = definition.get_arguments().filter_map(|option| {
        let id = option.get_id();
        let is_in = |list: &str| list.split(' ').any(|listed| id == listed);
        // Drop the option's conflicts and requirements, which may refer to options that this
        // subcommand lacks.
        let option = option.clone().conflicts_with(Reset).requires(Reset);
        let is_hidden = option.is_hide_set() || is_in(HIDDEN);
        let option = option.hide(is_hidden);
        if is_in(spec.common) {
            Some(option.help_heading(None))
        } else {
            (is_in(spec.rare) || is_in(SHARED)).then(|| option.hide_short_help(true))
        }
    });
    let command = Command::new(spec.name)
        .about(spec.about)
        .long_about(spec.description)
        .before_help(format!("Example: softmetal {} {}", spec.name, spec.example))
        .override_usage(usage_line(mode))
        .args(options);
    help::with_help_all(command)
}

/// Parses a subcommand's arguments into a configuration. The arguments must already have been
/// validated with [`command`].
pub(crate) fn parse(mode: Mode, arguments: &[OsString]) -> Result<Config, clap::Error> {
    let definition = full_definition(mode).override_usage(usage_line(mode));
    let mut config = Config::parse_with(definition, arguments)?;
    config.count.count = mode == Mode::Count;
    Ok(config)
}

fn usage_line(mode: Mode) -> String {
    let program = if mode == Mode::Count {
        "<PROGRAM>"
    } else {
        "[PROGRAM]"
    };
    format!("softmetal {} [OPTIONS] [--] {program}...", spec(mode).name)
}

/// Builds the complete option definition for `mode`.
fn full_definition(mode: Mode) -> Command {
    Config::command().mut_args(|option| match (mode, option.get_id().as_str()) {
        (_, "command") => configure_program_arg(option, mode),
        (Mode::Races, "races") => option.default_value("auto"),
        // Rename the lockstep option, so that `--check` is free for the race check.
        (Mode::Races, "check") => option.long("check-engine"),
        (Mode::Races, "check_race") => option.long("check"),
        _ => option,
    })
}

fn configure_program_arg(option: Arg, mode: Mode) -> Arg {
    let option = option
        .last(false)
        .trailing_var_arg(true)
        .value_hint(ValueHint::CommandWithArguments);
    match mode {
        Mode::Run => option.help("A host program; only its writes to this project are kept"),
        Mode::Count => option.long_help(None).required(true),
        Mode::Races => option.long_help(None),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_option_belongs_to_a_subcommand() {
        let lists = [RUN, COUNT, RACES]
            .into_iter()
            .flat_map(|spec| [spec.common, spec.rare]);
        let selected: BTreeSet<_> = lists
            .chain([SHARED])
            .flat_map(|list| list.split(' '))
            .collect();
        let definition = Config::command();
        let visible = definition
            .get_arguments()
            .filter(|option| !option.is_hide_set());
        let visible: BTreeSet<_> = visible.map(|option| option.get_id().as_str()).collect();
        assert_eq!(&visible - &selected, BTreeSet::new());
        assert_eq!(
            &selected - &visible,
            ["count_in", "count_into", "count_pass", "warm_into"].into()
        );
    }
}
