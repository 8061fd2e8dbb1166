//! Writes a report as a plain-text email. The contents follow Linux's guidelines for reporting
//! issues and security bugs.

use std::fmt::Write;

use super::Report;
use crate::finding::Fault;

/// The test environment to describe in a [`Report`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Environment<'a> {
    /// The kernel's [version](crate::Kernel::version).
    pub version: Option<&'a str>,
    /// The modules that were loaded in place of the modules shipped with the kernel.
    pub own_modules: &'a [String],
    /// Options that were added to the kernel's command line.
    pub options: &'a str,
    /// The descriptions of the finding and its schedule.
    pub finding: &'a str,
    /// The shell commands that prepare the machine and run the program.
    pub commands: &'a str,
    /// The names and the contents of the program's source files.
    pub sources: &'a [(String, String)],
}

impl Report {
    /// Returns the text of the mail, with placeholders in square brackets for the sender.
    #[must_use]
    pub fn text(&self, environment: &Environment<'_>) -> String {
        let fault = &self.fault;
        let victim = self.victim.as_ref();
        let area = victim.filter(|victim| !victim.module.is_empty());
        let area = area.map_or_else(String::new, |victim| format!("{}: ", victim.module));
        let function = victim.map_or_else(String::new, |at| format!(" in {}", at.function));
        let file = victim.map(|victim| &victim.file[..]);
        let file = file.filter(|file| !file.is_empty()).unwrap_or("FILE");
        let mut text = format!(
            "To: [see scripts/get_maintainer.pl -f {file}]\n\
             Subject: {area}race: {fault}{function}\n\n"
        );
        let location = victim.map_or_else(String::new, |victim| format!(" in {victim}"));
        text += &wrap_paragraph(&format!(
            "The program below provokes a race. The result is: {fault}{location}. It was found on \
             an emulated x86-64 machine, by varying how its processors take turns."
        ));
        text += &wrap_paragraph(SENDER_INSTRUCTIONS);

        write_heading(&mut text, "Kernel");
        text += &wrap_paragraph(
            environment
                .version
                .unwrap_or("[The output of cat /proc/version.]"),
        );
        text += &wrap_paragraph(&match environment.own_modules {
            [] => "No module was replaced.".to_owned(),
            own => format!(
                "These modules were not the kernel's own: {}. [How they differ.]",
                own.join(", ")
            ),
        });
        text +=
            &wrap_paragraph("[Whether the latest mainline kernel is affected; the last good one.]");

        write_heading(&mut text, "What happens");
        let _ = writeln!(text, "{}\n", split_frames_into_lines(environment.finding));
        if !self.landmarks.is_empty() {
            text += "The race involves these positions:\n\n";
            for landmark in &self.landmarks {
                let _ = writeln!(text, "  {landmark}");
            }
            text += "\n";
        }

        write_heading(&mut text, "How to reproduce it");
        text += &wrap_paragraph(match self.patch {
            Some(_) => PATCH_INSTRUCTIONS,
            None => "There is no delay patch, so the race may take very long to occur.",
        });
        for missing in &self.missing {
            text += &wrap_paragraph(&format!("[A delay is missing: {missing}.]"));
        }
        let options = format!("slub_debug=FZP {}", environment.options);
        text += &wrap_paragraph(&format!(
            "Boot a test machine with two or more processors and the options \"{}\". {} As root, in \
             a folder with the compiled program, run:",
            options.trim_end(),
            self.symptom()
        ));
        for line in environment.commands.lines() {
            let _ = writeln!(text, "  {line}");
        }
        text += "\n";

        write_heading(&mut text, "Fix");
        text += "[A tested patch, or that there is none.]\n\n";
        for (name, source) in environment.sources {
            write_heading(&mut text, name);
            let _ = writeln!(text, "{source}");
        }
        if let Some(patch) = &self.patch {
            write_heading(&mut text, "delay.patch");
            text += patch;
        }
        text
    }

    /// Describes the symptom of the fault on a machine without the detectors.
    fn symptom(&self) -> &'static str {
        match self.fault {
            Fault::UseAfterFree { write: false, .. } => {
                "The kernel then reads the bytes 0x6b from the freed memory, which need not crash \
                 it; only CONFIG_KASAN reports the read itself."
            }
            Fault::OutOfBounds { write: false, .. } => "Only CONFIG_KASAN reports such a read.",
            Fault::DataRace { .. } => "Only CONFIG_KCSAN reports a data race.",
            Fault::Lockup { .. } => "The kernel reports the lockup after about 20 seconds.",
            Fault::Program { .. } => "The program's exit code shows the failure.",
            _ => "The fault shows in the kernel's log.",
        }
    }
}

fn write_heading(text: &mut String, title: &str) {
    let _ = writeln!(text, "{title}\n{}\n", "-".repeat(title.chars().count()));
}

/// Puts each stack frame on its own line, as in the kernel's traces. Inlined frames, which are
/// listed in parentheses, stay on the line of their frame.
fn split_frames_into_lines(finding: &str) -> String {
    let mut parts = finding.split(" < ");
    let first = parts.next().unwrap_or("").to_owned();
    parts.fold(first, |text, part| {
        match text.rfind('(') > text.rfind(')') {
            true => text + " < " + part,
            false => text + "\n      < " + part,
        }
    })
}

/// Wraps a paragraph to the width of an email, and appends an empty line.
fn wrap_paragraph(paragraph: &str) -> String {
    let (mut text, mut column) = (String::new(), 0);
    for word in paragraph.split_whitespace() {
        if column > 0 {
            let fits = column + 1 + word.len() <= COLUMNS;
            text.push(if fits { ' ' } else { '\n' });
            column = if fits { column + 1 } else { 0 };
        }
        text += word;
        column += word.len();
    }
    text + "\n\n"
}

const COLUMNS: usize = 72;
const SENDER_INSTRUCTIONS: &str = "[The impact, and the privileges that the program needs: it ran as root. If \
    users without privileges can cause the fault, read the kernel's document on security bugs \
    before you write to a public list. Send plain text, and replace everything in square brackets \
    that is addressed to you.]";
const PATCH_INSTRUCTIONS: &str = "Apply delay.patch from the end of this mail with \"patch -p1\", and \
    install the rebuilt code. The patch only adds delays, at the positions above. [In how many \
    tries the fault then appeared.]";
