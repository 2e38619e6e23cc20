fn main() -> std::process::ExitCode {
    bazaar_cli::main()
}
