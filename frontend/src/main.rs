//! The program `bazaar-frontend`. All its code is in the library of this crate.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    bazaar_frontend::main()
}
