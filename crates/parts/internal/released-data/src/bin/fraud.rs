//! The command `fraud`.

fn main() -> std::process::ExitCode {
    example_fraud::payments::main()
}
