//! Landmarks identify the source locations of a race, so that they can be found again in a rebuilt
//! kernel whose addresses and line numbers have changed.

use std::fmt;

use machine::Machine;

use super::{SourceFile, SourceLine, Sources};
use crate::instructions;
use crate::kernel::Kernel;
use crate::symbols::Location;

/// A source location, identified by its function and the text of its line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Landmark {
    /// The module's name; empty for built-in code.
    pub(super) module: String,
    /// The function's name in the symbol table. It differs from `function`, the name in the source,
    /// if the code was inlined.
    symbol: String,
    pub(super) function: String,
    pub(super) file: String,
    line: usize,
    text: String,
}

/// The instructions of a [`Landmark`] in a running kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LandmarkCode {
    /// The addresses of the instructions. Empty if the kernel does not contain the function.
    pub addresses: Vec<u64>,
    /// The landmark's line number in the current source. This is `None` if the line has changed, or
    /// if the source or debug information is missing. `addresses` then covers the whole function.
    pub line: Option<usize>,
}

/// A syntax error in a landmark file, with its line number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {0} is not module, symbol, function, file, line number and text, with tabs between")]
pub struct LandmarkError(usize);

impl Landmark {
    pub(super) fn new(
        location: Location<'_>,
        line: Option<&SourceLine>,
        file: Option<&SourceFile>,
    ) -> Self {
        let number = line.map_or(0, |line| line.number);
        let name = file.map(|file| &file.name).or_else(|| Some(&line?.path));
        Self {
            module: location.module.unwrap_or_default().to_owned(),
            symbol: base_name(location.function).to_owned(),
            function: base_name(line.map_or(location.function, |line| &line.function)).to_owned(),
            file: name.cloned().unwrap_or_default(),
            line: number,
            text: file.map_or_else(String::new, |file| normalized_line(file, number)),
        }
    }

    /// Serializes landmarks, one per line, with tab-separated fields.
    #[must_use]
    pub fn write_all(landmarks: &[Self]) -> String {
        let lines = landmarks.iter().map(|one| {
            let line = one.line.to_string();
            let fields = [
                &one.module,
                &one.symbol,
                &one.function,
                &one.file,
                &line,
                &one.text,
            ];
            fields
                .map(|field| field.replace(char::is_control, " "))
                .join("\t")
                + "\n"
        });
        std::iter::once(HEADING.to_owned()).chain(lines).collect()
    }

    /// Parses the output of [`write_all`](Self::write_all).
    ///
    /// # Errors
    ///
    /// Fails if a line does not have six fields, or its line number is not an integer.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, LandmarkError> {
        let parse = |line: &str| {
            // Replace control characters, because the fields are later printed to a terminal.
            let fields = line.split('\t');
            let fields: Vec<_> = fields
                .map(|one| one.replace(char::is_control, " "))
                .collect();
            let [module, symbol, function, file, line, text] = fields.try_into().ok()?;
            Some(Self {
                module,
                symbol,
                function,
                file,
                line: line.parse().ok()?,
                text,
            })
        };
        let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines());
        lines
            .filter(|(_, line)| !line.starts_with('#') && !line.is_empty())
            .map(|(number, line)| parse(line).ok_or(LandmarkError(number)))
            .collect()
    }

    /// Finds the instructions of this landmark in the kernel that `machine` runs.
    pub fn find(
        &self,
        kernel: &Kernel,
        machine: &mut Machine,
        sources: &dyn Sources,
    ) -> LandmarkCode {
        let symbols = &kernel.symbols;
        let is_named = |location: Location<'_>| {
            let name = base_name(location.function);
            name == self.symbol || name == self.function
        };
        // A fix may change inlining, so search all functions of the module.
        let functions = symbols.functions_in(&(0..u64::MAX)).filter(|(start, _)| {
            symbols
                .locate(*start)
                .is_some_and(|location| match location.module {
                    Some(module) => module == self.module,
                    None => self.module.is_empty() && is_named(location),
                })
        });
        let cpu = machine.processor();
        let addresses =
            functions.flat_map(|function| instructions::instruction_addresses(cpu, function));
        let code = addresses.filter_map(|at| Some((at, symbols.locate(at)?)));
        let code: Vec<_> = code.collect();
        let lines = code.iter().zip(sources.lines(&code));
        let lines = lines.filter_map(|((at, _), lines)| {
            let mut levels = lines.into_iter();
            Some((
                *at,
                levels.find(|line| base_name(&line.function) == self.function)?,
            ))
        });
        let lines: Vec<_> = lines.collect();
        let Some((_, first)) = lines.first() else {
            let named = code.iter().filter(|(_, location)| is_named(*location));
            return LandmarkCode {
                addresses: named.map(|(at, _)| *at).collect(),
                line: None,
            };
        };
        let file = sources.file(&first.path).filter(|_| !self.text.is_empty());
        let line = file.and_then(|file| {
            let mut numbers: Vec<_> = lines.iter().map(|(_, line)| line.number).collect();
            // If several lines have the same text, prefer the one nearest to the old line number.
            numbers.sort_by_key(|number| (number.abs_diff(self.line), *number));
            numbers.dedup();
            numbers
                .into_iter()
                .find(|number| normalized_line(&file, *number) == self.text)
        });
        let lines = lines.iter();
        let lines = lines.filter(|(_, one)| line.is_none_or(|number| one.number == number));
        LandmarkCode {
            addresses: lines.map(|(at, _)| *at).collect(),
            line,
        }
    }
}

/// Formats a landmark as `run (mine.c:20) [mine]`.
impl fmt::Display for Landmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.function)?;
        if !self.file.is_empty() {
            write!(f, " ({}:{})", self.file, self.line)?;
        }
        match self.module.is_empty() {
            true => Ok(()),
            false => write!(f, " [{}]", self.module),
        }
    }
}

/// Returns a function's name without compiler-generated suffixes such as `.isra.0`.
fn base_name(function: &str) -> &str {
    function.split('.').next().unwrap_or(function)
}

/// Returns the text of a line, with single spaces between its words.
fn normalized_line(file: &SourceFile, number: usize) -> String {
    let line = file.text.lines().nth(number.wrapping_sub(1));
    let words: Vec<_> = line.unwrap_or("").split_whitespace().collect();
    words.join(" ")
}

const HEADING: &str = "# module, symbol, function, file, line number, text\n";
