//! The description as `--verbose` prints it. The command and its environment are left out, because
//! they may hold secrets.

use std::fmt;
use std::path::PathBuf;

use linux_guests::initramfs::Descriptor;
use machine::network::AdapterKind;

use super::{Backend, Boot, Description, EngineKind, Nested, Resumption};
use crate::config::StreamsArg;

impl fmt::Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = [
            ("boot", self.boot_lines()),
            ("processor", vec![self.processor_line()]),
            ("devices", self.device_lines()),
            ("network", vec![self.network_line()]),
            ("files", self.file_lines()),
            ("streams", vec![self.stream_line()]),
            ("reports", vec![self.report_line()]),
            ("end", vec![self.end_line()]),
            ("sandbox", vec![self.sandbox_line()]),
        ];
        write!(f, "description of the guest:")?;
        for (mut name, lines) in rows {
            for line in lines {
                write!(f, "\n  {:<10} {line}", std::mem::take(&mut name))?;
            }
        }
        Ok(())
    }
}

impl Description {
    fn boot_lines(&self) -> Vec<String> {
        let kernel = |image: &PathBuf, command_line: &str| {
            vec![
                image.display().to_string(),
                format!("command line: {command_line}"),
            ]
        };
        match &self.boot {
            Some(Boot::Firmware(path)) => vec![format!("the firmware {}", path.display())],
            Some(Boot::Embedded { .. }) => vec!["the embedded guest".to_owned()],
            Some(Boot::Custom(custom)) => kernel(&custom.image, &custom.command_line),
            Some(Boot::Linux(linux)) => {
                let initramfs = &linux.initramfs;
                let setup = if initramfs.has_full_setup {
                    "full"
                } else {
                    "minimal"
                };
                let user = initramfs.user.as_deref().unwrap_or("root");
                let mut lines = kernel(&linux.image, &linux.command_line);
                lines.push(format!("the {setup} setup, for the user {user}"));
                lines
            }
            None => vec![match (&self.kernel, self.state.resumption) {
                (Some(kernel), _) => {
                    format!("a cached snapshot of {}", kernel.files.kernel.display())
                }
                (_, Some(Resumption::Replay)) => "a recording".to_owned(),
                _ => "a snapshot".to_owned(),
            }],
        }
    }

    fn processor_line(&self) -> String {
        let cpu = &self.processor;
        let engine = match cpu.engine {
            EngineKind::Emulator => "the emulator",
            EngineKind::Lockstep => "two emulators in lockstep",
            EngineKind::Kvm(_) => "KVM",
        };
        let plural = if cpu.vcpus == 1 { "" } else { "s" };
        with_flags(
            format!(
                "{} vCPU{plural} on {engine}, {} MiB",
                cpu.vcpus, cpu.memory_mib
            ),
            &[
                (cpu.is_deterministic, "deterministic"),
                (cpu.has_threads, "a thread for each vCPU"),
                (cpu.is_v3, "x86-64-v3"),
                (cpu.rdrand.is_some(), "RDRAND"),
                (cpu.nested == Some(Nested::Svm), "SVM"),
                (cpu.nested == Some(Nested::Vmx), "VMX"),
                (cpu.native.is_some(), "native execution"),
                (cpu.translation_store.is_some(), "translation cache"),
            ],
        )
    }

    fn device_lines(&self) -> Vec<String> {
        let devices = &self.devices;
        let board = with_flags(
            format!("{:?} console", self.streams.console).to_lowercase(),
            &[
                (devices.iommu.is_some(), "IOMMU"),
                (devices.entropy.is_some(), "RNG"),
                (devices.balloon.is_some(), "balloon"),
                (devices.gpu.is_some(), "GPU"),
                (devices.has_ac97, "AC'97"),
                (devices.has_generation_id, "generation ID"),
                (devices.has_test_device, "test device"),
            ],
        );
        let disks = devices.disks.iter().map(|disk| {
            let how = format!("{:?}, {:?}", disk.bus, disk.access).to_lowercase();
            format!("the disk {} ({how})", disk.file.display())
        });
        std::iter::once(board).chain(disks).collect()
    }

    fn network_line(&self) -> String {
        let Some(network) = &self.network else {
            return "none".to_owned();
        };
        let adapter = match network.adapter {
            AdapterKind::E1000 => "e1000",
            AdapterKind::Virtio(_) => "virtio",
        };
        match &network.backend {
            Backend::Private => format!("{adapter}, on a private network"),
            Backend::Sockets { is_outbound: false } => format!("{adapter}, with forwarded ports"),
            Backend::Sockets { .. } | Backend::SocketProcess => {
                format!("{adapter}, with outbound connections")
            }
            Backend::Tap(name) => format!("{adapter}, on the tap device {name}"),
        }
    }

    fn file_lines(&self) -> Vec<String> {
        let protocol = |is_virtio_fs| if is_virtio_fs { "virtio-fs" } else { "9p" };
        let root = self.files.root.iter().flat_map(|root| {
            let access = if root.has_overlay {
                "with an overlay"
            } else {
                "read-only"
            };
            let line = format!(
                "the host's root, {access}, by {}",
                protocol(root.is_virtio_fs)
            );
            let named = root
                .named
                .iter()
                .map(|path| format!("  including {}", path.display()));
            std::iter::once(line).chain(named)
        });
        let shares = self.files.dirs.iter().map(|dir| {
            let access = if dir.read_only {
                "read-only"
            } else if self.files.scratch_disk.is_some() {
                "private"
            } else {
                "writable"
            };
            let protocol = protocol(self.files.is_virtio_fs);
            format!(
                "{} at {}, {access}, by {protocol}",
                dir.path.display(),
                dir.at
            )
        });
        root.chain(shares).collect()
    }

    fn stream_line(&self) -> String {
        let Some(mode) = self
            .streams
            .mode
            .filter(|&mode| mode != StreamsArg::Terminal)
        else {
            return "the console".to_owned();
        };
        let descriptors = self.streams.descriptors.unwrap_or_default();
        let [input, output, errors] =
            [0, 1, 2].map(|number| match (number, descriptors.standard[number]) {
                (_, Descriptor::Closed) => "closed",
                (0, _) if mode.has_input() => "forwarded",
                (0, _) if !mode.has_keys() => "empty",
                (2, _) if mode.is_joined() => "the same",
                (1.., Descriptor::Stream) => "a pipe",
                _ => "a terminal",
            });
        let line = format!("stdin is {input}, stdout is {output}, stderr is {errors}");
        with_flags(line, &[(descriptors.terminal.is_some(), "with /dev/tty")])
    }

    fn report_line(&self) -> String {
        let reports = &self.reports;
        if !reports.are_watched {
            return "only on the console".to_owned();
        }
        let mut line = "on stderr".to_owned();
        line.extend(
            reports
                .file
                .iter()
                .map(|file| format!(", the whole log in {}", file.display())),
        );
        with_flags(
            line,
            &[
                (!reports.allows_oops, "an oops fails"),
                (reports.fails_on_warning, "a warning fails"),
            ],
        )
    }

    fn end_line(&self) -> String {
        let control = &self.control;
        let mut line = match self.streams.mode {
            Some(_) => "when the command exits".to_owned(),
            None => "when the guest powers off".to_owned(),
        };
        line.extend(
            control
                .expect
                .as_ref()
                .map(|_| ", or prints the expected text"),
        );
        line.extend(
            control
                .timeout
                .map(|seconds| format!(", or after {seconds} s")),
        );
        line
    }

    fn sandbox_line(&self) -> String {
        let text = match &self.confinement {
            None => "none",
            Some(confinement) if confinement.is_required => "required",
            Some(_) => "if the host supports it",
        };
        text.to_owned()
    }
}

fn with_flags(line: String, flags: &[(bool, &str)]) -> String {
    let set = flags.iter().filter(|(is_set, _)| *is_set);
    set.fold(line, |line, (_, name)| format!("{line}, {name}"))
}
