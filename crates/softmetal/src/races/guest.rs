//! The VM under test. Its files are in the initramfs, so it does not depend on the host.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use linux_guests::Packed;
use linux_guests::initramfs::quoted;
use machine::Machine;
use machine::engines::Engine;
use race_finder::Kernel;

use super::{pairs::Pairs, recordings};
use crate::config::{Config, ConsoleArg, EngineArg, GuestArg, StreamsArg};
use crate::description::Description;
use crate::streams::GuestStatus;

/// Returns the configuration of a deterministic VM that runs the program in a loop. With `--pairs`,
/// also returns the pairs for the search threads to share.
pub(super) fn configure(config: &Config, searches: usize) -> Result<(Config, Option<Pairs>)> {
    let mut config = config.clone();
    let here = std::env::current_dir().context("cannot read the current directory")?;
    let search = &config.search;
    let others = [&search.report, &search.check_race, &search.source];
    let others = others.map(|path| path.as_ref()?.canonicalize().ok());
    let is_other = |path: &Path| others.iter().flatten().any(|other| other == path);
    let mut packed = Packed::folder(&here, &|path| {
        recordings::is_recording(path) || is_other(path)
    })?;
    let pairs = match config.search.pairs {
        true => Some(Pairs::new(programs(&here)?, searches)),
        false => None,
    };
    let program = match (&config.program.run, config.program.command.first()) {
        _ if config.search.pairs => String::new(),
        (Some(commands), _) => format!("sh -c {}", quoted(commands)),
        (None, Some(program)) => {
            packed.add_program(&here, path_as_utf8(Path::new(program))?)?;
            let words: Result<Vec<_>> = config
                .program
                .command
                .iter()
                .map(|word| path_as_utf8(Path::new(word)))
                .collect();
            words?.into_iter().map(quoted).collect::<Vec<_>>().join(" ")
        }
        (None, None) => bail!("softmetal races needs a program: name it after --, or use --run"),
    };
    let here = quoted(path_as_utf8(&here)?);
    let begin = format!("{STREAM_NAMES}mkdir -p {here}; cd {here} || exit\n");
    config.program.run = Some(match (&pairs, &config.program.run) {
        (None, _) => format!("{begin}{SYMBOLS}while :; do {program} || exit; done"),
        (Some(pairs), before) => {
            let before = before.as_deref().unwrap_or(":");
            // Open the tty early and keep it open, because it drops input that arrives while it is
            // closed.
            format!(
                "{begin}{before}\nexec 4< /dev/ttyS0\n{SYMBOLS}{}",
                pairs.guest_script()
            )
        }
    });
    (config.payload.packed, config.payload.own_modules) = packed.files();
    config.processor.cpus = config.processor.cpus.max(2);
    config.processor.engine = EngineArg::Dbt;
    config.processor.icount = true;
    config.program.streams = Some(StreamsArg::Joined);
    config.program.quiet = true;
    if config.payload.custom_kernel().is_none() {
        config.devices.console = ConsoleArg::Virtio;
    }
    if config.payload.guest == GuestArg::Cloud {
        // Use the full kernel, because the cloud kernel has few drivers.
        config.payload.guest = GuestArg::Full;
    }
    // Zeroing on allocation lets the detectors see when freed memory is reused.
    let append = config.payload.append.take().unwrap_or_default();
    config.payload.append = Some(format!("init_on_alloc=1 {append}").trim_end().to_owned());
    Ok((config, pairs))
}

/// The names of the programs in a directory.
fn programs(dir: &Path) -> Result<Vec<String>> {
    let mut programs = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_symlink() && !path.exists() {
            linux_guests::output::say(format_args!(
                "skipped: {}, a dangling symbolic link",
                path.display()
            ));
        }
        let is_program = path
            .metadata()
            .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0);
        let is_code = path
            .extension()
            .is_some_and(|end| end == "so" || end == "ko");
        if is_program && !is_code {
            let name = path.file_name().map(Path::new).unwrap_or(&path);
            programs.push(path_as_utf8(name)?.to_owned());
        }
    }
    if programs.is_empty() {
        bail!("--pairs runs the programs in this directory against each other, and there is none");
    }
    programs.sort();
    Ok(programs)
}

/// Boots the guest up to the start of its program. Returns `None` if the search ends first.
pub(super) fn boot(
    config: &Config,
    is_over: &dyn Fn() -> bool,
) -> Result<Option<(Machine, Kernel, GuestStatus)>> {
    let mut session = crate::assembly::prepare(&Description::of_boot(config)?, None)?;
    session.console.capture_output();
    let Engine::Dbt(mut engine) = session.engine else {
        bail!("races needs the dbt engine");
    };
    let mut output = Vec::new();
    let (symbols, types) = loop {
        // The guest sleeps for a second after this output, so the program does not start within the
        // same time slice.
        let stop = engine.run_for(&mut session.board, SLICE);
        output.extend(session.console.take_output());
        // The output is several megabytes long, so parse it only when it is complete.
        if output.ends_with(BEGINS.as_bytes())
            && let Some(found) = find_sections(&output)
        {
            break found;
        }
        if stop.is_some() {
            let kernel = session.console.last_lines();
            let output = String::from_utf8_lossy(&output);
            bail!("the guest ended before its program began:\n{kernel}\n{output}");
        }
        if is_over() {
            return Ok(None);
        }
    };
    let symbols = String::from_utf8_lossy(&output[symbols]).replace(';', "\n");
    let kernel = Kernel::new(
        &symbols,
        Some(&output[types]).filter(|types| !types.is_empty()),
    )?;
    // The virtio drivers carry the harness's own I/O, and are not under test.
    let modules: Vec<_> = kernel.symbols().modules().map(str::to_owned).collect();
    let watched = modules
        .iter()
        .map(String::as_str)
        .filter(|name| !name.starts_with("virtio"));
    let kernel = kernel.watching(watched);
    session.console.mute(true);
    Ok(Some((
        Machine::of_parts(*engine, session.board),
        kernel,
        session.status,
    )))
}

/// Locates the kernel's symbols and BTF types in the guest's output. Returns their byte ranges once
/// both are complete.
fn find_sections(output: &[u8]) -> Option<(std::ops::Range<usize>, std::ops::Range<usize>)> {
    let symbols = find_section_range(output, 0, "symbols")?;
    let types = find_section_range(output, symbols.end, "types")?;
    output
        .get(types.end..)?
        .starts_with(BEGINS.as_bytes())
        .then_some((symbols, types))
}

/// Returns the byte range of the section `name`, whose header line gives its length.
fn find_section_range(output: &[u8], from: usize, name: &str) -> Option<std::ops::Range<usize>> {
    let title = format!("softmetal: {name} ");
    let mut places = output.get(from..)?.windows(title.len());
    let at = from + places.position(|window| window == title.as_bytes())? + title.len();
    let length = output[at..].iter().position(|&byte| byte == b'\n')?;
    let count: usize = std::str::from_utf8(&output[at..at + length])
        .ok()?
        .trim()
        .parse()
        .ok()?;
    let start = at + length + 1;
    let end = start.checked_add(count)?;
    (end <= output.len()).then_some(start..end)
}

fn path_as_utf8(path: &Path) -> Result<&str> {
    let text = path.to_str();
    text.with_context(|| format!("{} must be UTF-8 to reach the guest", path.display()))
}

/// Shell commands that create `/dev/stdin`, `/dev/stdout` and `/dev/stderr`, which the minimal
/// setup lacks. This does not affect the replay of saved races, because each has its own snapshot.
const STREAM_NAMES: &str = "\
ln -sf fd/0 /dev/stdin
ln -sf fd/1 /dev/stdout
ln -sf fd/2 /dev/stderr
";
/// Shell commands that dump the kernel's symbols and BTF types. Line feeds in the symbol list are
/// replaced by semicolons, because the tty is slow to output a hundred thousand of them.
const SYMBOLS: &str = "\
tr '\\n' ';' < /proc/kallsyms > /run/symbols
types=/sys/kernel/btf/vmlinux
[ -e $types ] || types=/dev/null
echo softmetal: symbols $(wc -c < /run/symbols)
cat /run/symbols
rm /run/symbols
echo softmetal: types $(cat $types | wc -c)
cat $types
echo softmetal: begins
sleep 1
";
const BEGINS: &str = "softmetal: begins\n";
/// Instructions per time slice.
const SLICE: u64 = 200_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symbol_and_type_sections_are_found_in_guest_output() {
        let output =
            b"loading\nsoftmetal: symbols 4\nab\n\nsoftmetal: types 3\n\n\x9fxsoftmetal: begins\n";
        let (symbols, types) = find_sections(output).unwrap();
        assert_eq!(
            (&output[symbols], &output[types]),
            (&b"ab\n\n"[..], &b"\n\x9fx"[..])
        );
        for length in 0..output.len() {
            assert_eq!(find_sections(&output[..length]), None, "{length}");
        }
    }
}
