use super::*;
use crate::config::SearchTime;

fn request(line: &str) -> Result<Request, clap::Error> {
    let words = ["softmetal"].into_iter().chain(line.split_whitespace());
    parse(&words.map(OsString::from).collect::<Vec<_>>())
}

fn guest(line: &str) -> Config {
    match request(line) {
        Ok(Request::Guest(config)) => *config,
        other => panic!("{line}: {other:?}"),
    }
}

#[test]
fn help_starts_with_example_and_fits_a_screen() {
    command().debug_assert();
    for name in command()
        .get_subcommands()
        .map(Command::get_name)
        .chain([""])
    {
        let help = request(&format!("{name} --help")).unwrap_err().to_string();
        assert!(help.lines().count() <= 24, "{help}");
        assert!(help.lines().all(|line| line.len() <= 80), "{help}");
        assert!(help.starts_with("Example: "), "{help}");
        let (_, example) = help
            .lines()
            .next()
            .unwrap()
            .split_once("softmetal ")
            .unwrap();
        request(example.trim_end_matches(')')).unwrap();
    }
}

#[test]
fn subcommands_reject_unsupported_options() {
    for (line, reason) in [
        ("run --count x", "unexpected argument '--count'"),
        ("run --pairs", "unexpected argument '--pairs'"),
        ("count --engine kvm x", "unexpected argument '--engine'"),
        ("races --timeout 5 x", "unexpected argument '--timeout'"),
        ("races --pairs x", "cannot be used with"),
        ("run --threads --icount", "cannot be used with"),
        ("run --until 5", "--replay"),
        ("count", "required"),
        ("docker ps", "softmetal docker -- docker ps"),
    ] {
        let error = request(line).unwrap_err().to_string();
        assert!(
            error.contains(reason) && !error.contains("boot"),
            "{line}: {error}"
        );
    }
}

#[test]
fn subcommand_selects_mode() {
    assert_eq!(guest("run --check lockstep").mode(), Mode::Run);
    let count = guest("count --results a --baseline b --threshold 2 --env A --count-into c x");
    assert_eq!(count.mode(), Mode::Count);
    let races = guest("races --check a --max-races 1 --pairs --data-races --report b --source c");
    assert_eq!(races.search.races, Some(SearchTime::Auto));
    assert_eq!(races.search.check_race, Some("a".into()));
    assert_eq!(
        guest("races --time 2m x").search.races,
        Some(SearchTime::Seconds(120))
    );
}

#[test]
fn arguments_after_program_are_not_parsed() {
    for separator in ["", "--"] {
        let config = guest(&format!("run --cpus 2 {separator} x -- -k --help"));
        assert_eq!(config.raw_options, ["--cpus", "2"]);
        assert_eq!(config.program.command, ["x", "--", "-k", "--help"]);
        let kvm = request(&format!("kvm {separator} x -h --")).unwrap();
        assert!(
            matches!(kvm, Request::Kvm(program, rest) if program == "x" && rest == ["-h", "--"])
        );
    }
    assert!(matches!(request("qemu -hda x"), Ok(Request::Qemu(rest)) if rest == ["-hda", "x"]));
}
