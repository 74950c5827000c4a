//! Compiles the released programs as modules of this test, which is much faster than linking each, and runs them.
//!
//! The files in `tests/released/programs/` must not change, so their `main` functions are private, and `include!`
//! rejects their `//!` comments. Only code inside a program's module can call its `main`. A macro expands there, so
//! `format!` and `println!` are wrapped: at one format string of each program, they also export its `main` as a
//! function of [`Main`].

use std::{env, process::Command, sync::mpsc, thread, time::Duration};

/// Environment variable that names the program which a child process runs.
const PROGRAM_VARIABLE: &str = "HIGHWATER_RELEASED_PROGRAM";
const TIMEOUT: Duration = Duration::from_secs(300);
/// The usual stack size of a main thread, which is larger than that of a test.
const STACK_BYTES: usize = 8 << 20;

/// The programs' `main` functions, each under the name of its program.
struct Main;

/// Runs a program in a child process without arguments, since some programs read theirs. Without arguments the child
/// runs all tests, in alphabetical order: those of the other programs return immediately, and it exits after this one.
fn run(name: &str, main: fn() -> anyhow::Result<()>) {
    match env::var(PROGRAM_VARIABLE) {
        Ok(selected) if selected == name => {
            std::process::exit(std::panic::catch_unwind(|| run_with_timeout(main)).is_err().into())
        }
        Ok(_) => {}
        Err(_) => {
            let variables = [(PROGRAM_VARIABLE, name), ("RUST_TEST_THREADS", "1"), ("RUST_TEST_NOCAPTURE", "1")];
            let child = Command::new(env::current_exe().unwrap()).envs(variables).output().unwrap();
            let [stdout, stderr] = [&child.stdout, &child.stderr].map(|output| String::from_utf8_lossy(output));
            assert!(child.status.success(), "released program {name} failed ({}):\n{stdout}{stderr}", child.status);
        }
    }
}

fn run_with_timeout(main: fn() -> anyhow::Result<()>) {
    let (sender, result) = mpsc::channel();
    thread::Builder::new().stack_size(STACK_BYTES).spawn(move || sender.send(main())).unwrap();
    result.recv_timeout(TIMEOUT).expect("the program panicked or timed out").unwrap();
}

macro_rules! format {
    ($text:tt $($arguments:tt)*) => {{
        export_main_at!($text);
        std::format!($text $($arguments)*)
    }};
}

macro_rules! println {
    ($text:tt $($arguments:tt)*) => {{
        export_main_at!($text);
        std::println!($text $($arguments)*)
    }};
}

/// Declares a module and a test for each program, from its name, its file, and a format string that occurs only there.
/// `cargo fmt` does not follow modules that a macro declares.
macro_rules! programs {
    ($($name:ident, $file:literal, $text:tt;)*) => {
        macro_rules! export_main_at {
            $(($text) => {
                impl super::Main {
                    pub(super) fn $name() -> anyhow::Result<()> {
                        main()
                    }
                }
            };)*
            ($other:tt) => {};
        }

        $(
            #[allow(warnings, clippy::all, clippy::pedantic, clippy::restriction, reason = "the file is frozen")]
            #[path = $file]
            mod $name;

            #[test]
            fn $name() {
                run(stringify!($name), Main::$name);
            }
        )*
    };
}

programs! {
    connect, "../released/programs/connect.rs", "node {} at {}";
    consume, "../released/programs/consume.rs", "polled {read} records";
    embedded, "../released/programs/embedded.rs", "hello {name}";
    embedded_actors, "../released/programs/embedded_actors.rs", "{records} numbers, their sum is {sum}";
    group, "../released/programs/group.rs", "two members saw {} records";
    listener, "../released/programs/listener.rs", "the group goes on at {:?}";
    produce, "../released/programs/produce.rs", "order {order}";
    service, "../released/programs/service.rs", "the topic is {}";
    test_kit, "../released/programs/test_kit.rs", "seed 7 twice is the same: {}";
    three_nodes, "../released/programs/three_nodes.rs", "read back, each once and in order: {}";
    worker, "../released/programs/worker.rs", "{} pixels";
}
