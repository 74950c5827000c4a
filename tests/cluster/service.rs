//! The service of `examples/service.rs`, as three processes that are killed or restarted under load.

#[path = "../../examples/service.rs"]
#[allow(dead_code, unreachable_pub, reason = "the file is also a program")]
mod example;

use crate::support::{self, ChildGuard, WAIT_TIMEOUT, format_seconds, topic};
use actix::{Actor, Context, Handler, ResponseFuture};
use highwater::{Client, Failure, GroupName, Position, Work, embed::ActorPool};
use rustix::process::Signal;
use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    io::{Read, Write},
    net::TcpStream,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

/// Environment variables that make a child process of a test run the service.
const CONFIG_VARIABLE: &str = "SERVICE_CONFIG";
const ADDRESS_VARIABLE: &str = "SERVICE_ADDRESS";
/// Orders that each process must accept before the kill, and each survivor after it.
const ORDERS_PER_PHASE: usize = 25;
/// The bad orders, with the reasons of their dead letters.
const BAD_ORDERS: [(&str, &str); 4] = [
    ("panic", "the handler panicked: division by zero"),
    ("hang", "the job exceeded its time limit of 3s"),
    ("block", "the job exceeded its time limit of 3s"),
    ("fail", "out of stock"),
];

/// The files and addresses of three processes.
struct Service {
    directory: tempfile::TempDir,
    addresses: Vec<String>,
}

impl Service {
    /// Runs one process of the service, if this is a child process of a test.
    fn run_if_child(actors: fn(Client) -> ActorPool) {
        if let (Ok(config), Ok(address)) = (env::var(CONFIG_VARIABLE), env::var(ADDRESS_VARIABLE)) {
            actix_rt::System::new().block_on(example::serve(&config, &address, actors)).unwrap();
            std::process::exit(0);
        }
    }

    fn create() -> Self {
        let directory = tempfile::tempdir().unwrap();
        support::runtime().block_on(example::init(directory.path().to_str().unwrap())).unwrap();
        Self { directory, addresses: support::free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect() }
    }

    fn config(&self, index: usize) -> String {
        format!("{}/node-{}.toml", self.directory.path().display(), index + 1)
    }

    fn start(&self, index: usize) -> ChildGuard {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args([thread::current().name().unwrap(), "--exact", "--nocapture"]).stdout(Stdio::null());
        command.env(CONFIG_VARIABLE, self.config(index)).env(ADDRESS_VARIABLE, &self.addresses[index]);
        ChildGuard(command.spawn().unwrap())
    }

    fn wait_until_listening(&self, index: usize) {
        support::wait_until("the process to listen", || TcpStream::connect(&self.addresses[index]).ok());
    }
}

/// The example's actor, with bugs.
struct FaultyBilling(Client);

impl Actor for FaultyBilling {
    type Context = Context<Self>;
}

impl Handler<Work> for FaultyBilling {
    type Result = ResponseFuture<Result<(), Failure>>;

    fn handle(&mut self, order: Work, _: &mut Context<Self>) -> Self::Result {
        match order.text().unwrap() {
            "panic" => panic!("division by zero"),
            "hang" => return Box::pin(std::future::pending()),
            "block" => thread::sleep(Duration::from_secs(6)),
            "fail" => return Box::pin(async { Err(Failure::again("out of stock")) }),
            _ => {}
        }
        Box::pin(example::bill(self.0.clone(), order))
    }
}

#[test]
fn example_service_bills_each_good_order_once_and_in_order_through_bad_orders_and_restarts() {
    Service::run_if_child(|client| ActorPool::new(4, move || FaultyBilling(client.clone())));
    let _guard = support::run_exclusively();
    let service = Service::create();
    let mut processes = [0, 1, 2].map(|index| service.start(index));
    (0..3).for_each(|index| service.wait_until_listening(index));

    let mut good_orders = BTreeMap::<String, Vec<String>>::new();
    let mut place_good_orders = |address: &str| {
        for customer in (0..24).map(|number| format!("customer-{}", number % 12)) {
            let orders = good_orders.entry(customer.clone()).or_default();
            orders.push(format!("order {}", orders.len()));
            assert!(is_accepted(address, &customer, &orders[orders.len() - 1]));
        }
    };

    for (index, process) in processes.iter_mut().enumerate() {
        let other = &service.addresses[(index + 1) % 3];
        place_good_orders(other);
        for (number, (order, _)) in BAD_ORDERS.iter().enumerate() {
            assert!(is_accepted(other, &format!("customer-{}", 4 * index + number), order));
        }

        assert_eq!(process.0.try_wait().unwrap(), None, "no process exits by itself");
        process.signal(Signal::TERM);
        place_good_orders(other);
        assert!(process.wait_for_exit("the process to shut down").success());
        *process = service.start(index);
        place_good_orders(other);
        service.wait_until_listening(index);
    }

    support::runtime().block_on(async {
        let client = highwater::connect(service.config(0)).await.unwrap();
        let mut expected = BAD_ORDERS.repeat(3);
        expected.sort_unstable();
        let letters = dead_letters_when_drained(&client).await;
        assert_eq!(Vec::from_iter(letters.iter().map(|(order, reason)| (&**order, &**reason))), expected);
        assert_eq!(invoices_by_customer(&client).await, good_orders);
    });
    assert!(processes.iter_mut().all(|process| process.0.try_wait().unwrap().is_none()), "no process exits by itself");
    eprintln!("{} good orders have one invoice each", good_orders.values().flatten().count());
}

/// Waits until all orders are settled, and returns the sorted dead letters with their reasons.
async fn dead_letters_when_drained(client: &Client) -> Vec<(String, String)> {
    let (admin, queue) = (client.admin(), GroupName::from_static("billing"));
    support::wait_until_async("all orders to be settled", || async {
        let partitions = admin.describe_queue(&queue, &[topic("orders")], None).await.ok()?;
        partitions.iter().all(|partition| partition.state.unsettled == 0).then_some(())
    })
    .await;

    let mut pages = admin.dead_letters(&topic("orders"), &queue).await.unwrap();
    let mut letters = Vec::new();
    while let Some(page) = pages.next().await.unwrap() {
        letters
            .extend(page.iter().map(|letter| (letter.record.text().unwrap().into(), letter.reason().unwrap().into())));
    }
    letters.sort();
    letters
}

async fn invoices_by_customer(client: &Client) -> BTreeMap<String, Vec<String>> {
    // A record without a key marks the end of each partition.
    for partition in 0..3 {
        client.publish(highwater::Record::new(topic("invoices"), "").partition(partition)).await.unwrap();
    }

    let mut consumer = client.consumer().follow([topic("invoices")], Position::Earliest).await.unwrap();
    let mut invoices = BTreeMap::<String, Vec<String>>::new();
    while invoices.get("").is_none_or(|ends| ends.len() < 3) {
        let polled = consumer.poll(WAIT_TIMEOUT).await.unwrap();
        assert!(!polled.is_empty(), "the invoices should be readable");
        for invoice in polled {
            let customer = String::from_utf8_lossy(invoice.key.as_deref().unwrap_or_default());
            invoices.entry(customer.into()).or_default().push(invoice.text().unwrap().into());
        }
    }
    invoices.remove("");
    invoices
}

#[test]
fn example_service_loses_no_accepted_order_when_a_process_is_killed() {
    Service::run_if_child(example::billing_actors);
    let _guard = support::run_exclusively();
    let started = Instant::now();
    let service = Service::create();
    let mut processes = [0, 1, 2].map(|index| service.start(index));

    let counts = [const { AtomicUsize::new(0) }; 3];
    let is_stopped = AtomicBool::new(false);
    let place_orders = |index: usize| {
        let orders = (0..).map(|number| format!("order {index}-{number}"));
        // The deadline ends the load if the test fails.
        let orders = orders.take_while(|_| !is_stopped.load(Relaxed) && started.elapsed() < 2 * WAIT_TIMEOUT);
        let accepted = orders.filter(|order| is_accepted(&service.addresses[index], &order.replace(' ', "-"), order));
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

    support::runtime().block_on(async {
        let client = highwater::connect(service.config(1)).await.unwrap();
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
fn is_accepted(address: &str, customer: &str, order: &str) -> bool {
    let post = || {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let head = format!(
            "POST /orders/{customer} HTTP/1.1\r\nHost: test\r\nConnection: close\r\nContent-Length: {}",
            order.len()
        );
        stream.write_all(format!("{head}\r\n\r\n{order}").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response.starts_with("HTTP/1.1 202"))
    };
    // A process that is starting or dead is not polled in a tight loop.
    post().inspect_err(|_| thread::sleep(Duration::from_millis(20))).unwrap_or(false)
}
