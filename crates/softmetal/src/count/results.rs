//! The results of counting, and the JSON file that stores them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};
use linux_guests::new_file;
use serde::{Deserialize, Serialize};

/// The conditions that counts depend on, such as kernel and environment.
pub(super) type Setting = BTreeMap<String, String>;

/// The results of one command.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Results {
    format: u32,
    pub(super) setting: Setting,
    pub(super) sections: Vec<Section>,
    /// The reason why the output is incomplete. This is only passed between processes, and is
    /// removed before the results are stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) lost_output: Option<String>,
}

/// A benchmark, the code between two markers, or a whole program.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Section {
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) counts: Counts,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Counts {
    /// Instructions in user mode.
    pub(super) program: u64,
    /// Instructions for system calls and page faults.
    pub(super) kernel: u64,
    /// Instructions spent handling interrupts. They depend on timer ticks, so they are excluded
    /// from the total.
    pub(super) interrupts: u64,
    pub(super) page_faults: u64,
    pub(super) system_calls: BTreeMap<String, u64>,
    pub(super) allocations: BTreeMap<String, u64>,
}

impl Counts {
    pub(super) fn instructions(&self) -> u64 {
        self.program.saturating_add(self.kernel)
    }

    pub(super) fn add(&mut self, other: Self) {
        self.program += other.program;
        self.kernel += other.kernel;
        self.interrupts += other.interrupts;
        self.page_faults += other.page_faults;
        for (sums, counts) in [
            (&mut self.system_calls, other.system_calls),
            (&mut self.allocations, other.allocations),
        ] {
            for (name, count) in counts {
                *sums.entry(name).or_default() += count;
            }
        }
    }
}

impl Results {
    pub(super) fn new(setting: Setting, sections: Vec<Section>) -> Self {
        Self {
            format: FORMAT,
            setting,
            sections,
            lost_output: None,
        }
    }

    pub(super) fn section(&self, name: &str) -> Option<&Counts> {
        let section = self.sections.iter().find(|section| section.name == name);
        section.map(|section| &section.counts)
    }

    /// Adds the results of another program. Cargo may run one program several times.
    pub(super) fn join(&mut self, other: Self) {
        self.setting = other.setting;
        self.lost_output = self.lost_output.take().or(other.lost_output);
        for mut section in other.sections {
            let name = section.name.clone();
            for number in 2.. {
                if self.section(&section.name).is_none() {
                    break;
                }
                section.name = format!("{name} ({number})");
            }
            self.sections.push(section);
        }
    }

    pub(super) fn read(file: &Path) -> Result<Self> {
        let name = file.display();
        let text = fs::read_to_string(file).with_context(|| format!("cannot read {name}"))?;
        let invalid =
            || format!("{name} has no results of an instruction count: name another file");
        let value: serde_json::Value =
            serde_json::from_str(text.trim_start_matches('\u{feff}')).with_context(invalid)?;
        match value["format"].as_u64() {
            Some(format) if format > FORMAT.into() => {
                bail!(
                    "{name} has format {format}, which is newer than this program: update softmetal"
                )
            }
            _ => serde_json::from_value(value).with_context(invalid),
        }
    }

    pub(super) fn write(&self, file: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self)? + "\n";
        let written = new_file::publish(file, text.as_bytes());
        written.with_context(|| format!("cannot write {}", file.display()))
    }
}

const FORMAT: u32 = 1;
