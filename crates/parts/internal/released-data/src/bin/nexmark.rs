//! The command `nexmark`.

fn main() -> std::process::ExitCode {
    example_nexmark::main()
}
