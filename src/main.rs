//! The `highwater` command.

/// Buffers are often freed by another thread than the one that allocated them, which is slow with glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    highwater::cli::main()
}
