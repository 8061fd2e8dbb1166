//! The command `live`.

fn main() -> std::process::ExitCode {
    example_fraud::live::main()
}
