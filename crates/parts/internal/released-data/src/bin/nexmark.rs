//! The command `nexmark`.

fn main() -> anyhow::Result<()> {
    example_nexmark::main()
}
