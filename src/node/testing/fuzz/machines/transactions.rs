//! Well-formed commands about transactions, for the partition's and the coordinator's fuzz targets.

use super::{Input, group_name, header_only_batch, topic_partition};
use highwater_broker::{
    consumer_group::machine::{CommitOffset, CoordinatorMachine, StageOffsets, TransactionCommand},
    partition::machine as partition,
    transaction::machine::{
        Close, Command as Coordinate, End, Enlist, Enlistment, Init, Marker, Participants, Protocol, Ticket, TimeOut,
    },
};
use highwater_protocol::{
    batch::{Batch, Producer},
    types::{ProducerId, TransactionOutcome, TransactionalProducer},
};
use highwater_raft::machine::Command;

fn ticket(choice: u8) -> Ticket {
    let id = if choice & 1 == 0 { "a" } else { "__auto.b" }.parse().expect("valid transactional id");
    let producer =
        TransactionalProducer { id, producer: ProducerId((choice & 1).into()), epoch: (choice >> 1 & 1).into() };
    Ticket { producer, number: (choice >> 2 & 3).into() }
}

fn outcome(choice: u8) -> TransactionOutcome {
    if choice & 16 == 0 { TransactionOutcome::Commit } else { TransactionOutcome::Abort }
}

fn marker(choice: u8) -> Marker {
    Marker { outcome: outcome(choice), ..ticket(choice).abort_marker() }
}

pub(super) fn generate_partition_command(input: &mut Input<'_>) -> Command {
    let choice = input.u8();
    let ticket = ticket(choice);
    match choice >> 6 {
        0 => partition::begin_transaction(&ticket),
        1 => partition::end_transaction(&marker(choice), 5),
        _ => {
            let TransactionalProducer { producer: id, epoch, .. } = ticket.producer;
            let batch = Batch::trusted(header_only_batch(None, 1)).expect("a header is a complete batch");
            let producer = Producer { id, epoch, sequence: (choice >> 4 & 3).into() };
            partition::produce(batch.with_transactional_producer(producer).into_bytes())
        }
    }
}

pub(super) fn generate_coordinator_command(machine: &CoordinatorMachine, input: &mut Input<'_>) -> Command {
    let choice = input.u8();
    let mut ticket = ticket(choice);
    let id = ticket.producer.id.clone();
    if let Some(record) = machine.transactional_ids().get(&id) {
        ticket.producer.epoch = record.epoch.saturating_sub(ticket.producer.epoch);
        let ending = record.ending.as_ref().map(|ending| ending.marker.number);
        ticket.number = ending.or(record.open.as_ref().map(|open| open.number)).unwrap_or(ticket.number);
    }

    let Ticket { producer, number } = ticket.clone();
    let partition = topic_partition(input.u8());
    let group = group_name(choice.into());
    let command = match choice >> 5 {
        0 => {
            let current = (choice & 16 == 0).then_some((producer.producer, producer.epoch));
            Coordinate::Init(Init { id, timeout_ms: 1_000, current, spare: producer.producer, ids_max: None })
        }
        1 | 2 => {
            let participants = Participants { partitions: [partition].into(), groups: [group].into() };
            let enlistment = if choice & 16 == 0 { Enlistment::Add } else { Enlistment::Verify };
            Coordinate::Enlist(Enlist { producer, participants, enlistment })
        }
        3 => {
            let protocol = if choice & 8 == 0 { Protocol::EpochPerTransaction } else { Protocol::EpochPerProducer };
            Coordinate::End(End { producer, outcome: outcome(choice), protocol, spare: None })
        }
        4 if choice & 16 == 0 => Coordinate::TimeOut(TimeOut { id, number }),
        4 | 5 => Coordinate::Close(Close { id, number }),
        6 => {
            let offsets =
                vec![CommitOffset { partition, offset: choice.into(), leader_epoch: 0, metadata: "m".into() }];
            return TransactionCommand::Stage(StageOffsets { ticket, group, member: None, offsets }).encode();
        }
        _ => return TransactionCommand::Resolve(Marker { number, ..marker(choice) }).encode(),
    };
    TransactionCommand::Coordinate(command).encode()
}
