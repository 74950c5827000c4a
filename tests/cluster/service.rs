//! The service of `examples/service.rs`, as three processes of which one is killed under load.

#[path = "../../examples/service.rs"]
#[allow(dead_code, unreachable_pub, reason = "the file is also a program")]
mod example;

use crate::support::{self, ChildGuard, WAIT_TIMEOUT, format_seconds, topic};
use highwater::Position;
use std::{
    collections::BTreeSet,
    env,
    io::{Read, Write},
    net::TcpStream,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

const TEST_NAME: &str = "service::example_service_loses_no_accepted_order_when_a_process_is_killed";
/// Environment variables that make a child process of the test run the service.
const CONFIG_VARIABLE: &str = "SERVICE_CONFIG";
const ADDRESS_VARIABLE: &str = "SERVICE_ADDRESS";
/// Orders that each process must accept before the kill, and each survivor after it.
const ORDERS_PER_PHASE: usize = 25;

#[test]
fn example_service_loses_no_accepted_order_when_a_process_is_killed() {
    if let (Ok(config), Ok(address)) = (env::var(CONFIG_VARIABLE), env::var(ADDRESS_VARIABLE)) {
        return actix_rt::System::new().block_on(example::serve(&config, &address)).unwrap();
    }

    let _guard = support::run_exclusively();
    let started = Instant::now();
    let runtime = support::runtime();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path().to_str().unwrap();
    runtime.block_on(example::init(directory)).unwrap();

    let config = |index: usize| format!("{directory}/node-{}.toml", index + 1);
    let addresses: Vec<_> = support::free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let start = |(index, address)| {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args([TEST_NAME, "--exact", "--nocapture"]).stdout(Stdio::null());
        ChildGuard(command.env(CONFIG_VARIABLE, config(index)).env(ADDRESS_VARIABLE, address).spawn().unwrap())
    };
    let mut processes: Vec<_> = addresses.iter().enumerate().map(start).collect();

    let counts = [const { AtomicUsize::new(0) }; 3];
    let is_stopped = AtomicBool::new(false);
    let place_orders = |index: usize| {
        let orders = (0..).map(|number| format!("order {index}-{number}"));
        // The deadline ends the load if the test fails.
        let orders = orders.take_while(|_| !is_stopped.load(Relaxed) && started.elapsed() < 2 * WAIT_TIMEOUT);
        let accepted = orders.filter(|order| is_accepted(&addresses[index], order));
        accepted.inspect(|_| _ = counts[index].fetch_add(1, Relaxed)).collect::<Vec<_>>()
    };
    let wait_for_more_orders = |indexes: &[usize]| {
        let targets: Vec<_> =
            indexes.iter().map(|&index| (index, counts[index].load(Relaxed) + ORDERS_PER_PHASE)).collect();
        let is_reached = || targets.iter().all(|&(index, target)| counts[index].load(Relaxed) >= target);
        support::wait_until("the processes to accept orders", || is_reached().then_some(()));
    };

    let accepted: BTreeSet<String> = thread::scope(|scope| {
        let load = [0, 1, 2].map(|index| scope.spawn(move || place_orders(index)));
        wait_for_more_orders(&[0, 1, 2]);
        processes[0].0.kill().unwrap();
        eprintln!("killed a process after {}", format_seconds(started.elapsed()));
        wait_for_more_orders(&[1, 2]);
        eprintln!("the others had accepted more orders after {}", format_seconds(started.elapsed()));
        is_stopped.store(true, Relaxed);
        load.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });

    runtime.block_on(async {
        let client = highwater::connect(config(1)).await.unwrap();
        let mut invoices = client.consumer().follow([topic("invoices")], Position::Earliest).await.unwrap();
        let mut unbilled = accepted.clone();
        while !unbilled.is_empty() {
            let invoices = invoices.poll(WAIT_TIMEOUT).await.unwrap();
            assert!(!invoices.is_empty(), "accepted orders without an invoice: {unbilled:?}");
            invoices.iter().for_each(|invoice| _ = unbilled.remove(invoice.text().unwrap()));
        }
    });
    eprintln!("{} accepted orders were billed after {}", accepted.len(), format_seconds(started.elapsed()));
}

/// Posts an order, and returns whether the service has accepted it.
fn is_accepted(address: &str, order: &str) -> bool {
    let post = || {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let head =
            format!("POST /orders HTTP/1.1\r\nHost: test\r\nConnection: close\r\nContent-Length: {}", order.len());
        stream.write_all(format!("{head}\r\n\r\n{order}").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response.starts_with("HTTP/1.1 202"))
    };
    // A process that is starting or dead is not polled in a tight loop.
    post().inspect_err(|_| thread::sleep(Duration::from_millis(20))).unwrap_or(false)
}
