fn main() -> std::process::ExitCode {
    bazaar_client::main()
}
