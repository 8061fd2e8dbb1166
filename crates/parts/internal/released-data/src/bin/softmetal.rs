//! The `softmetal` command.

fn main() -> std::process::ExitCode {
    softmetal::main(kvm_launcher::include_cdylib!(soft_kvm))
}
