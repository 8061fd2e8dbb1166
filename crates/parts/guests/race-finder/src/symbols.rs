//! The symbols of a kernel, in the format of `/proc/kallsyms`.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;

/// All symbols of a running kernel and its modules.
#[derive(Clone, Debug, Default)]
pub struct Symbols {
    /// Functions, ordered by address.
    functions: Vec<Function>,
    /// The address of the first symbol with each name. The kernel's own symbols take precedence
    /// over module symbols.
    addresses: HashMap<String, u64>,
    modules: Vec<String>,
}

#[derive(Clone, Debug)]
struct Function {
    start: u64,
    name: String,
    module: Option<usize>,
}

/// A position in the code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location<'a> {
    /// The function's name.
    pub function: &'a str,
    /// Offset in the function.
    pub offset: u64,
    /// The module that contains the function, if any.
    pub module: Option<&'a str>,
}

impl Symbols {
    /// Parses the text of `/proc/kallsyms`: lines with an address, a type, a name and a module.
    /// Other lines are ignored.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut symbols = Self::default();
        let mut modules = HashMap::new();
        for line in text.lines() {
            let mut words = line.split_ascii_whitespace();
            let address = words
                .next()
                .and_then(|word| u64::from_str_radix(word, 16).ok());
            let (Some(address), Some(kind), Some(name)) = (address, words.next(), words.next())
            else {
                continue;
            };
            let module = words.next().map(|word| {
                let name = word.trim_matches(['[', ']']);
                *modules.entry(name.to_owned()).or_insert_with(|| {
                    symbols.modules.push(name.to_owned());
                    symbols.modules.len() - 1
                })
            });
            // Skip symbols with address 0, which a kernel reports when it hides its addresses.
            if address == 0 {
                continue;
            }
            symbols.addresses.entry(name.to_owned()).or_insert(address);
            if matches!(kind, "t" | "T" | "w" | "W") {
                symbols.functions.push(Function {
                    start: address,
                    name: name.to_owned(),
                    module,
                });
            }
        }
        // The sort is stable, so the first of several names for an address stays first.
        symbols.functions.sort_by_key(|function| function.start);
        symbols
    }

    /// Returns the address of a symbol.
    #[must_use]
    pub fn address(&self, name: &str) -> Option<u64> {
        self.addresses.get(name).copied()
    }

    /// Returns the function that contains an address.
    #[must_use]
    pub fn locate(&self, address: u64) -> Option<Location<'_>> {
        let function = self.function_containing(address)?;
        Some(Location {
            function: &function.name,
            offset: address - function.start,
            module: function.module.map(|module| self.modules[module].as_str()),
        })
    }

    /// Returns the start of the function that contains `address`. A `.cold` part that the compiler
    /// has split off counts as part of the original function.
    pub(crate) fn function_start(&self, address: u64) -> Option<u64> {
        let function = self.function_containing(address)?;
        let primary = function.name.strip_suffix(".cold");
        let start = primary.and_then(|name| self.address(name));
        Some(start.unwrap_or(function.start))
    }

    /// Returns the length of the function that begins at `start`, limited to a page.
    pub(crate) fn function_length(&self, start: u64) -> u64 {
        let after = self
            .functions
            .partition_point(|function| function.start <= start);
        let next = self.functions.get(after);
        next.map_or(PAGE, |next| (next.start - start).min(PAGE))
    }

    fn function_containing(&self, address: u64) -> Option<&Function> {
        let after = self
            .functions
            .partition_point(|function| function.start <= address);
        let last = self.functions[..after].last()?;
        // Several symbols may have this start address. Use the first of them.
        let first = self
            .functions
            .partition_point(|function| function.start < last.start);
        // Symbols have no size, so reject addresses that lie far past the last function of a
        // module.
        (address - last.start < FUNCTION_BYTES_MAX).then(|| &self.functions[first])
    }

    /// Returns the name and start address of each function.
    pub(crate) fn functions(&self) -> impl Iterator<Item = (&str, u64)> {
        self.functions
            .iter()
            .map(|function| (function.name.as_str(), function.start))
    }

    /// Returns the address ranges of the functions whose start address satisfies `is_selected`, in
    /// ascending order.
    pub(crate) fn function_ranges(&self, is_selected: impl Fn(u64) -> bool) -> Vec<Range<u64>> {
        let all = self.functions_in(&(0..u64::MAX));
        let some = all.filter(|&(start, end)| start < end && is_selected(start));
        some.map(|(start, end)| start..end.min(start.saturating_add(FUNCTION_BYTES_MAX)))
            .collect()
    }

    /// Returns start and end of the functions that begin in `code`.
    pub(crate) fn functions_in(&self, code: &Range<u64>) -> impl Iterator<Item = (u64, u64)> {
        let part = [code.start, code.end].map(|end| {
            self.functions
                .partition_point(|function| function.start < end)
        });
        let starts = self.functions[part[0]..part[1]]
            .iter()
            .map(|function| function.start);
        let ends = starts.clone().skip(1).chain([code.end]);
        starts.zip(ends)
    }

    /// Returns a module's functions with their start addresses, except those that the kernel freed
    /// after the module's initialization.
    pub fn functions_of(&self, module: &str) -> impl Iterator<Item = (&str, u64)> {
        let number = self.modules.iter().position(|name| name == module);
        let functions = self
            .functions
            .iter()
            .filter(move |function| number.is_some() && function.module == number);
        // Skip `.cold` parts that the compiler has split off, and the `__pfx_` padding before
        // functions.
        let primary = functions.filter(|function| {
            !function.name.ends_with(".cold") && !function.name.starts_with("__pfx_")
        });
        primary.map(|function| (function.name.as_str(), function.start))
    }

    /// Returns the names of the modules.
    pub fn modules(&self) -> impl Iterator<Item = &str> {
        self.modules.iter().map(String::as_str)
    }

    /// Returns the address range of a module's functions.
    pub(crate) fn module_range(&self, module: &str) -> Option<Range<u64>> {
        let number = self.modules.iter().position(|name| name == module)?;
        let mut functions = self
            .functions
            .iter()
            .filter(|function| function.module == Some(number));
        let first = functions.next()?.start;
        let last = functions.next_back().map_or(first, |last| last.start);
        Some(first..last + PAGE)
    }

    /// Returns the start of a module's last function.
    #[must_use]
    pub fn last_function(&self, module: &str) -> Option<u64> {
        Some(self.module_range(module)?.end - PAGE)
    }

    /// Returns whether there are no functions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.functions.is_empty()
    }
}

/// Formats the position as in the kernel's own messages.
impl fmt::Display for Location<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{:#x}", self.function, self.offset)?;
        match self.module {
            Some(module) => write!(f, " [{module}]"),
            None => Ok(()),
        }
    }
}

/// Maximum length of a kernel function in bytes.
const FUNCTION_BYTES_MAX: u64 = 1 << 17;
const PAGE: u64 = 0x1000;

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "ffffffff81000000 T _text\r\nffffffff81000100 t first\nffffffff81000100 T also_first\n\
        ffffffff82000000 D some_data\nnot a line\nffffffffc0001000 t inside\t[snd_seq]\nffffffffc0001100 t first\t[snd_seq]\n\
        0000000000000000 T hidden\n";

    #[test]
    fn symbols_resolve_both_ways() {
        let cold = format!("{TEXT}ffffffff83000000 t first.cold\n");
        let symbols = Symbols::parse(&cold);
        assert_eq!(
            symbols.function_start(0xffff_ffff_8300_0001),
            symbols.address("first")
        );
        let location = |address| symbols.locate(address).map(|location| location.to_string());
        assert_eq!(
            location(0xffff_ffff_8100_0123).as_deref(),
            Some("first+0x23")
        );
        assert_eq!(
            location(0xffff_ffff_c000_1008).as_deref(),
            Some("inside+0x8 [snd_seq]")
        );
        assert_eq!((location(0xffff_ffff_8200_0000), location(5)), (None, None));
        assert_eq!(symbols.address("first"), Some(0xffff_ffff_8100_0100));
        assert_eq!(symbols.address("hidden"), None);
        let code = symbols.module_range("snd_seq");
        assert_eq!(code, Some(0xffff_ffff_c000_1000..0xffff_ffff_c000_2100));
        assert_eq!(symbols.modules().collect::<Vec<_>>(), ["snd_seq"]);
        let functions: Vec<_> = symbols
            .functions_of("snd_seq")
            .map(|(name, _)| name)
            .collect();
        assert_eq!(
            (functions, symbols.functions_of("other").count()),
            (vec!["inside", "first"], 0)
        );
    }
}
