//! Runs every form with the tested implementation and on the host.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use crate::case::{Mode, Outcome, State, Subject};
use crate::compare::{describe, differences};
use crate::forms::{Catalogue, Form};
use crate::generate::Generator;
use crate::host::{self, Unavailable};
use crate::rng::Rng;

/// The parameters of a run: how many cases to generate, and from which seed.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// Number of random cases of each form.
    pub cases_per_form: u64,
    /// The seed of all cases.
    pub seed: u64,
}

impl Effort {
    /// Uses `cases_per_form` cases, unless the environment variables `SOFTMETAL_ORACLE_CASES` and
    /// `SOFTMETAL_ORACLE_SEED` select another run.
    pub fn from_environment(cases_per_form: u64) -> Self {
        let number = |name| std::env::var(name).ok().and_then(|text| text.parse().ok());
        Self {
            cases_per_form: number("SOFTMETAL_ORACLE_CASES").unwrap_or(cases_per_form),
            seed: number("SOFTMETAL_ORACLE_SEED").unwrap_or(1),
        }
    }
}

/// The results of a run.
#[derive(Debug, Default)]
pub struct Report {
    /// Number of compared cases.
    pub cases: usize,
    /// Forms with at least one compared case.
    pub forms: BTreeSet<Form>,
    /// Forms that the tested implementation does not support.
    pub unclaimed: BTreeSet<Form>,
    /// One entry for each form with differences: their number, and a description of one case.
    pub failures: Vec<Failure>,
}

/// A form in which the implementation differs from the host.
#[derive(Debug)]
pub struct Failure {
    pub(crate) form: Form,
    pub(crate) count: usize,
    /// The first differing case, and its differences.
    pub text: String,
}

impl Report {
    /// Panics with the first failures, unless they are few enough to be explained by a host that is
    /// not the reference processor.
    pub fn assert_agreement(&self) {
        let texts: Vec<_> = self
            .failures
            .iter()
            .take(FAILURES_SHOWN)
            .map(|f| format!("{} x {}", f.count, f.text))
            .collect();
        let differ = format!(
            "{} of {} forms differ, for example\n{}",
            self.failures.len(),
            self.forms.len(),
            texts.join("\n")
        );
        if !host::is_the_one_followed() {
            eprintln!("not an AMD processor of family 25 or later, which are followed: {differ}");
            assert!(self.failures.len() <= self.forms.len() / 50, "{differ}");
            return;
        }
        assert!(self.failures.is_empty(), "{differ}");
    }

    fn record_case(&mut self, form: Form, state: &State, found: &[String]) {
        self.cases += 1;
        self.forms.insert(form);
        if found.is_empty() {
            return;
        }
        match self
            .failures
            .iter_mut()
            .find(|failure| failure.form == form)
        {
            Some(failure) => failure.count += 1,
            None => {
                let text = format!(
                    "{:?}: {}\n    {}",
                    form.code,
                    describe(state),
                    found.join("\n    ")
                );
                self.failures.push(Failure {
                    form,
                    count: 1,
                    text,
                });
            }
        }
    }
}

/// Compares `subject` with the host in all cases that it supports.
pub fn compare_cases(
    subject: &mut dyn Subject,
    cases: impl Iterator<Item = (Form, Box<State>)>,
) -> Result<Report, Unavailable> {
    let mut report = Report::default();
    let mut batch = Vec::new();
    for (form, state) in cases {
        match subject.step(&state) {
            Some(outcome) => batch.push((form, state, outcome)),
            None => {
                report.unclaimed.insert(form);
            }
        }
        if batch.len() == BATCH {
            compare_batch_with_host(&mut batch, &mut report)?;
        }
    }
    compare_batch_with_host(&mut batch, &mut report)?;
    Ok(report)
}

type Pending = (Form, Box<State>, Outcome);

fn compare_batch_with_host(
    batch: &mut Vec<Pending>,
    report: &mut Report,
) -> Result<(), Unavailable> {
    let states: Vec<&State> = batch.iter().map(|(_, state, _)| &**state).collect();
    let outcomes = host::run(&states)?;
    for ((form, state, subject), host) in batch.drain(..).zip(outcomes) {
        report.record_case(form, &state, &differences(&state, &host, &subject));
    }
    Ok(())
}

/// The cases of every form, form by form.
pub fn cases(effort: Effort) -> impl Iterator<Item = (Form, Box<State>)> {
    let seed = Rng::new(effort.seed);
    let mut generator = Generator::new(host::offers_ldt());
    catalogue()
        .forms
        .iter()
        .enumerate()
        .flat_map(move |(n, (&form, templates))| {
            let rng = seed.fork(n as u64);
            let made: Vec<_> = (0..effort.cases_per_form)
                .filter_map(|case| generator.generate_case(form, templates, &mut rng.fork(case)))
                .collect();
            made.into_iter().map(move |state| (form, state))
        })
}

/// Cases of SIMD arithmetic with unmasked overflow or underflow, whose operands have few
/// significant bits and lie near the ends of their range.
pub fn range_cases(effort: Effort) -> impl Iterator<Item = (Form, Box<State>)> {
    let mut rng = Rng::new(effort.seed);
    let mut generator = Generator::new(host::offers_ldt());
    let forms = catalogue()
        .forms
        .iter()
        .filter(|(form, _)| form.mode == Mode::Long);
    let forms = forms.filter_map(|(&form, templates)| {
        let name = format!("{:?}", form.code.mnemonic()).to_lowercase();
        let has = |parts: &[&str]| parts.iter().any(|part| name.contains(part));
        let is_float = ["ps", "pd", "ss", "sd", "ph"]
            .iter()
            .any(|end| name.ends_with(end));
        (is_float && has(&["add", "sub", "mul", "div", "dpp", "cvt", "sqrt"]))
            .then(|| (form, templates, has(&["pd", "sd"])))
    });
    forms
        .flat_map(move |form| (0..effort.cases_per_form).map(move |_| form))
        .filter_map(move |(form, templates, is_double)| {
            let mut state = generator.generate_case(form, templates, &mut rng)?;
            crate::values::set_operands_near_range_limits(&mut state, is_double, &mut rng);
            // With RFLAGS.AC set, AMD raises #AC for a misaligned operand of 16 bytes or more, and
            // Intel does not. That would hide the SIMD exceptions that these cases compare.
            if !host::is_the_one_followed() {
                state.rflags &= !crate::values::AC;
            }
            Some((form, state))
        })
}

/// The forms of all modes. Finding them takes seconds, so the tests of a process share the result.
pub fn catalogue() -> &'static Catalogue {
    static CATALOGUE: OnceLock<Catalogue> = OnceLock::new();
    let modes = modes();
    CATALOGUE.get_or_init(|| Catalogue::new(modes))
}

/// The modes that the host supports.
pub fn modes() -> &'static [Mode] {
    const ALL: [Mode; 3] = [Mode::Long, Mode::Compat, Mode::Word];
    if host::offers_ldt() {
        return &ALL;
    }
    test_support::skip("ldt", "for 16-bit code and segments with limits");
    &ALL[..2]
}

const BATCH: usize = 512;
const FAILURES_SHOWN: usize = 12;
