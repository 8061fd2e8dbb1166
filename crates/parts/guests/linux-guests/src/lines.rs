//! Maps addresses to source lines, using the debug information of custom kernels and modules.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use linux_images::internal::{command, module_name};
use object::{Object, ObjectSection, ObjectSymbol};

/// A source line resolver for a `vmlinux` and a set of modules.
#[derive(Clone, Debug, Default)]
pub struct Lines {
    kernel: Option<PathBuf>,
    modules: Vec<PathBuf>,
}

impl Lines {
    /// Creates a resolver for `modules` and for the `vmlinux` in the build tree of `kernel`.
    #[must_use]
    pub fn of(kernel: Option<&Path>, modules: &[PathBuf]) -> Self {
        let beside = kernel.and_then(|kernel| {
            let kernel = kernel.canonicalize().ok()?;
            let mut dirs = kernel.ancestors().skip(1).take(5);
            dirs.find_map(|dir| Some(dir.join("vmlinux")).filter(|file| file.is_file()))
        });
        Self {
            kernel: beside,
            modules: modules.to_vec(),
        }
    }

    /// The source line of a kernel address, or of an offset in a module's function. Inlined
    /// functions come first, as in `list_del at list.h:148 < mine.c:20`.
    #[must_use]
    pub fn find(
        &self,
        address: u64,
        function: &str,
        offset: u64,
        module: Option<&str>,
    ) -> Option<String> {
        let levels = self.levels(module, &[(address, function, offset)]).pop()?;
        let at = |(_, path, number): &InlineFrame| {
            let name = Path::new(path).file_name().unwrap_or_default();
            format!("{}:{number}", name.to_string_lossy())
        };
        let (outermost, inlined) = levels.split_last()?;
        let inlined = inlined.iter();
        let inlined = inlined.map(|level| format!("{} at {}", level.0, at(level)));
        let levels: Vec<_> = inlined.chain([at(outermost)]).collect();
        Some(levels.join(" < "))
    }

    /// Like [`find`](Self::find), for many locations in one module or the kernel, each given as
    /// address, function and offset. Returns each location's inline frames (function, path and
    /// line), innermost first; empty without debug information.
    #[must_use]
    pub fn levels(
        &self,
        module: Option<&str>,
        places: &[(u64, &str, u64)],
    ) -> Vec<Vec<InlineFrame>> {
        let found = match module {
            Some(module) => self.module_inline_frames(module, places),
            None => self.kernel.as_ref().map(|kernel| {
                let addresses: Vec<_> = places.iter().map(|place| place.0).collect();
                addr2line(kernel, &[], &addresses)
            }),
        };
        found.unwrap_or_else(|| vec![Vec::new(); places.len()])
    }

    fn module_inline_frames(
        &self,
        module: &str,
        places: &[(u64, &str, u64)],
    ) -> Option<Vec<Vec<InlineFrame>>> {
        let mut files = self.modules.iter();
        let file = files.find(|file| module_name(file).as_deref() == Some(module))?;
        // A module is not relocated, so locations are given as section and offset.
        let bytes = fs::read(file).ok()?;
        let object = object::File::parse(&*bytes).ok()?;
        let functions = object.symbols().filter_map(|symbol| {
            let section = object.section_by_index(symbol.section_index()?).ok()?;
            Some((
                symbol.name().ok()?,
                (section.name().ok()?, symbol.address()),
            ))
        });
        let functions: HashMap<_, _> = functions.collect();
        let mut sections: HashMap<_, (Vec<_>, Vec<_>)> = HashMap::new();
        for (index, (_, function, offset)) in places.iter().enumerate() {
            if let Some((section, start)) = functions.get(function) {
                sections
                    .entry(section)
                    .or_default()
                    .extend([(index, start + offset)]);
            }
        }
        let mut all = vec![Vec::new(); places.len()];
        for (section, (indices, offsets)) in sections {
            for (index, levels) in
                indices
                    .into_iter()
                    .zip(addr2line(file, &["-j", section], &offsets))
            {
                all[index] = levels;
            }
        }
        Some(all)
    }
}

/// A function, the path of its file, and a line number.
type InlineFrame = (String, String, usize);

/// Resolves addresses with `addr2line`. Results are empty if it is missing or finds nothing.
fn addr2line(file: &Path, options: &[&str], addresses: &[u64]) -> Vec<Vec<InlineFrame>> {
    let run = |addresses: &[u64]| {
        let mut command = command("addr2line").ok()?;
        command
            .args(["--addresses", "--functions", "--inlines"])
            .args(options)
            .arg("-e")
            .arg(file)
            .args(addresses.iter().map(|address| format!("{address:#x}")));
        command.output().ok()
    };
    let some = |addresses: &[u64]| {
        let text = run(addresses).map(|text| text.stdout).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        // After each address, addr2line prints a function and a source line for each inline frame.
        let text: Vec<_> = text.lines().collect();
        let answers = text.split(|line| line.starts_with("0x")).skip(1);
        let levels = |answer: &[&str]| {
            answer
                .as_chunks()
                .0
                .iter()
                .filter_map(parse_inline_frame)
                .collect()
        };
        let mut all: Vec<_> = answers.map(levels).collect();
        all.resize(addresses.len(), Vec::new());
        all
    };
    addresses.chunks(BATCH_SIZE).flat_map(some).collect()
}

fn parse_inline_frame([function, position]: &[&str; 2]) -> Option<InlineFrame> {
    let line = position.split(" (discriminator").next()?;
    // addr2line prints `??:0` without debug information, and `?` for an unknown line.
    let (path, number) = line.rsplit_once(':')?;
    let number = number.parse().ok().filter(|number| *number != 0)?;
    (!path.starts_with('?')).then(|| ((*function).to_owned(), path.to_owned(), number))
}

/// Number of addresses on one command line.
const BATCH_SIZE: usize = 20_000;

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    #[ignore = "system test"]
    fn function_offset_resolves_to_source_line() {
        test_support::require!(program "cc");
        test_support::require!(
            "addr2line",
            linux_images::internal::find_program("addr2line")
        );
        let dir = tempfile::tempdir().unwrap();
        let (source, module) = (dir.path().join("mine.c"), dir.path().join("mine.ko"));
        fs::write(
            &source,
            "int none;\nint add(int a)\n{\n\treturn a + none;\n}\n\
             static inline void clear(void) { none = 0; }\nvoid reset(void) { clear(); }\n",
        )
        .unwrap();
        let compiled = Command::new("cc")
            .args(["-g", "-O1", "-fcf-protection=none", "-c", "-o"])
            .args([&module, &source])
            .status();
        assert!(compiled.unwrap().success());
        let lines = Lines::of(None, &[module]);
        let line = |function, module| lines.find(0, function, 0, module);
        assert_eq!(line("add", Some("mine")).as_deref(), Some("mine.c:4"));
        let inlined = line("reset", Some("mine"));
        assert_eq!(inlined.as_deref(), Some("clear at mine.c:6 < mine.c:7"));
        assert_eq!(
            (line("other", Some("mine")), line("add", None)),
            (None, None)
        );
    }
}
