//! The `bazaar-frontend` binary. All its code is in this crate's library.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    bazaar_frontend::main()
}
