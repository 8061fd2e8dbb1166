//! The `softmetal` command.

fn main() -> std::process::ExitCode {
    softmetal::main(include_cdylib::include_cdylib!(soft_kvm))
}
