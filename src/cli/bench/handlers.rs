//! `bench handlers`: the rate of jobs through a closure and through actors. They take turns at draining one backlog, so
//! that changes of the machine's speed affect all alike.

use super::{INFLIGHT_MAX, SetupArgs, positive_integer_parser, with_temp_topic, work::produce_record_copies};
use crate::{CommandContext, error_with_advice, output};
use actix::{Actor, Context, Handler};
use highwater_client::{Client, Failure, NewQueue, Record, Work, actors::ActorPool};
use highwater_protocol::{
    clock,
    types::{GroupName, TopicName},
};
use std::{
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{sync::Notify, task::LocalSet};

const QUEUE: GroupName = GroupName::from_static("bench");

/// Arguments of `bench handlers`.
#[derive(clap::Args)]
pub(crate) struct HandlersArgs {
    #[command(flatten)]
    bed: SetupArgs,
    /// Number of jobs in each turn
    #[arg(long, default_value_t = 50_000, value_parser = positive_integer_parser(100_000_000))]
    jobs: usize,
    /// Number of turns of each kind of handler
    #[arg(long, default_value_t = 5, value_parser = positive_integer_parser(1_000))]
    rounds: usize,
    /// Number of records that the worker holds at a time
    #[arg(long, default_value_t = 256, value_parser = positive_integer_parser(INFLIGHT_MAX))]
    concurrency: usize,
    /// Number of actors in the pool
    #[arg(long, default_value_t = 4, value_parser = positive_integer_parser(1_024))]
    actors: usize,
}

#[derive(Clone, Copy)]
enum Kind {
    Closure,
    Pool,
    Recipient,
}

const KINDS: [(Kind, &str); 3] =
    [(Kind::Closure, "closure"), (Kind::Pool, "actor pool"), (Kind::Recipient, "recipient")];

/// Counts down the jobs of a turn.
#[derive(Clone)]
struct Countdown(Arc<(AtomicUsize, Notify)>);

impl Countdown {
    fn count(&self) -> Result<(), Failure> {
        let (left, finished) = &*self.0;
        if left.fetch_sub(1, Relaxed) == 1 {
            finished.notify_one();
        }
        Ok(())
    }
}

impl Actor for Countdown {
    type Context = Context<Self>;
}

impl Handler<Work> for Countdown {
    type Result = Result<(), Failure>;

    fn handle(&mut self, _: Work, _: &mut Context<Self>) -> Self::Result {
        self.count()
    }
}

pub(crate) async fn run(context: &CommandContext, client: &Client, args: HandlersArgs) -> anyhow::Result<ExitCode> {
    with_temp_topic(client, &args.bed, async |topic: TopicName, _| {
        client.admin().ensure_queue(NewQueue::new(QUEUE, [topic.clone()])).await.map_err(error_with_advice)?;
        let record = Record::new(topic.clone(), vec![b'x'; args.bed.size]);

        let mut times = [Duration::ZERO; KINDS.len()];
        for round in 1..=args.rounds {
            context.print_hint(|| format!("round {round} of {}", args.rounds));
            for ((kind, _), time) in KINDS.into_iter().zip(&mut times) {
                produce_record_copies(client, &record, args.jobs as u64).await?;
                *time += LocalSet::new().run_until(drain(context, &args, &topic, kind)).await?;
            }
        }

        for ((_, name), time) in KINDS.into_iter().zip(times) {
            let rate = (args.jobs * args.rounds) as f64 / time.as_secs_f64();
            let ratio = times[0].div_duration_f64(time);
            let row = serde_json::json!({ "handler": name, "jobs_per_s": rate.round(), "ratio": ratio });
            output::print_line(match context.output {
                output::OutputFormat::Json => row.to_string(),
                output::OutputFormat::Table => format!("{name:<10} {rate:>8.0} jobs/s {:>4.0}%", ratio * 100.0),
            })?;
        }
        Ok(ExitCode::SUCCESS)
    })
    .await
}

/// Returns the time in which one kind of handler gets through the jobs of a turn.
async fn drain(
    context: &CommandContext,
    args: &HandlersArgs,
    topic: &TopicName,
    kind: Kind,
) -> anyhow::Result<Duration> {
    let client = context.connect_as_library(Client::builder()).await?;
    let worker = client.worker(QUEUE).topics([topic.clone()]).concurrency(args.concurrency);
    let countdown = Countdown(Arc::new((args.jobs.into(), Notify::new())));
    let handler = countdown.clone();
    let work = async {
        match kind {
            Kind::Closure => worker.process(async move |_| Ok(handler.count()?)).await,
            Kind::Pool => worker.deliver_to_pool(ActorPool::new(args.actors, move || handler.clone())).await,
            Kind::Recipient => worker.deliver_to(handler.start().recipient()).await,
        }
    };

    let started = clock::now();
    tokio::select! {
        () = countdown.0.1.notified() => {}
        result = work => anyhow::bail!("the worker stopped: {result:?}"),
    }
    let elapsed = started.elapsed();
    client.shutdown().await.map_err(error_with_advice)?;
    Ok(elapsed)
}
