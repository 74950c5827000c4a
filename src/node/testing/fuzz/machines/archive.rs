//! The tiered storage commands of the partition machine's fuzz targets, and the invariants of its archive.

use super::{FuzzedMachine as _, Input, machine_after};
use highwater_broker::partition::machine::{
    PartitionMachine,
    archive::{ArchiveStep, Object, ObjectId},
};
use highwater_raft::machine::{Command, Machine as _};

/// Builds a step whose object mostly has the current term and sequence number, and mostly begins where another ends.
pub(super) fn generate_command(machine: &PartitionMachine, input: &mut Input<'_>) -> Command {
    let choice = input.u8();
    let sequence = machine.compaction().next_sequence().saturating_sub(u64::from(choice / 240));
    let boundary = |input: &mut Input<'_>| {
        let object = machine.archive().objects().get(input.below(4));
        object.map_or(machine.archived_end(), |object| object.start.max(machine.log_start()))
    };

    let step = match choice % 16 {
        0..=3 => ArchiveStep::Upload(generate_object(machine, machine.archived_end(), input), sequence),
        4 | 5 => ArchiveStep::Upload(generate_object(machine, boundary(input), input), sequence),
        6..=8 => ArchiveStep::Compact(generate_object(machine, boundary(input), input), sequence),
        9..=11 => ArchiveStep::Evict(machine.log_start().saturating_add(input.u64())),
        12 => ArchiveStep::Release,
        13 => {
            let first = generate_object(machine, machine.next_offset(), input);
            let second = generate_object(machine, first.id.end, input);
            ArchiveStep::RestoreObjects(u64::from(input.u8() % 4), vec![first, second])
        }
        14 => ArchiveStep::RestoreQueues(machine.queues().clone().into_iter().collect()),
        _ => ArchiveStep::ThawQueues,
    };
    step.command()
}

fn generate_object(machine: &PartitionMachine, boundary: u64, input: &mut Input<'_>) -> Object {
    let flags = input.u8();
    let first = match flags >> 4 {
        14 => boundary.saturating_sub(1),
        15 => boundary.saturating_add(1),
        _ => boundary,
    };
    let end = match input.u8() {
        length @ ..192 => first.saturating_add(u64::from(length % 8)),
        192..240 => machine.last_stable(),
        _ => input.u64(),
    };

    // The machine knows only the term of its last record.
    let term = machine.epochs().last().map_or(1, |(epoch, _)| (*epoch).max(1)).saturating_add(u64::from(flags == 0xd0));
    Object {
        id: ObjectId { first, end, cluster: 7, term, attempt: flags.into() },
        start: first,
        bytes: u64::from(flags & 3),
        compacted_ms: (flags & 12 == 12).then_some(1),
        has_tombstones: flags & 4 != 0,
        ..Object::default()
    }
}

/// Returns an input of the checkpoint target: a partition with two objects, of which one is evicted.
pub(super) fn checkpoint_seed() -> Vec<u8> {
    let upload = |first, end| {
        let id = ObjectId { first, end, term: 1, ..ObjectId::default() };
        ArchiveStep::Upload(Object { id, start: first, bytes: 1, ..Object::default() }, 0)
    };
    let mut commands = PartitionMachine::setup_commands();
    commands.extend([upload(3, 5), upload(5, 6), ArchiveStep::Evict(5)].iter().map(ArchiveStep::command));
    [&[1], &machine_after::<PartitionMachine>(commands).checkpoint()[..]].concat()
}

pub(super) fn check_invariants(before: &PartitionMachine, after: &PartitionMachine) {
    let (earlier, archive) = (before.archive(), after.archive());
    assert!(earlier.local_start() <= archive.local_start(), "evicted records should not return to the log");
    assert!(after.archived_end() <= after.next_offset());
    assert!(
        earlier.objects() == archive.objects() || earlier.revision() < archive.revision(),
        "a change of the objects should raise the revision"
    );

    let chunks_end = after.compaction().chunks_from(0).next_back().map_or(0, |(_, chunk)| chunk.end);
    let continues = |end: u64, object: &Object| if object.start <= end { object.id.end.max(end) } else { end };
    let covered_end = archive.objects().iter().fold(chunks_end.max(after.log_start()), continues);
    assert!(archive.local_start() <= covered_end, "each evicted offset should be in an object or in a chunk");
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            fuzz_checkpoint, generate_chunk, header_only_batch,
            queues::tests::{random_bytes, seeds},
            round_trip_checkpoint,
        },
        *,
    };
    use highwater_broker::partition::machine::{CHECKPOINT_VERSION_ARCHIVE, Trim, produce};
    use highwater_raft::machine::EntryContext;

    #[test]
    fn random_archive_steps_among_chunks_and_trims_keep_the_invariants() {
        let mut evictions = 0;
        for seed in seeds() {
            let bytes = random_bytes(seed, 300);
            let mut input = Input::new(&bytes);
            let mut machine = PartitionMachine::default();
            while !input.is_empty() {
                let command = match input.u8() % 16 {
                    0..=2 => produce(header_only_batch(None, 5)),
                    3 | 4 => generate_chunk(&machine, &mut input),
                    5 => Trim { offset: machine.log_start() + u64::from(input.u8() % 4) }.command(),
                    _ => generate_command(&machine, &mut input),
                };

                let before = machine.clone();
                let reply =
                    machine.apply(EntryContext { index: 100, term: 1, stamp_ms: 100 }, &command, &mut Vec::new());
                PartitionMachine::check_invariants(&before, &machine, &reply);
                round_trip_checkpoint(&machine);
            }
            evictions += u32::from(machine.archive().local_start() > 0);
        }
        assert!(evictions > 0, "the generated steps should reach an eviction");
    }

    #[test]
    fn damaged_archive_checkpoint_is_rejected_or_usable() {
        let intact = checkpoint_seed();
        assert_eq!(intact[1], CHECKPOINT_VERSION_ARCHIVE);
        for seed in seeds() {
            let random = random_bytes(seed, 2);
            let mut damaged = intact.clone();
            // The archive is the last field.
            damaged[intact.len() - 1 - usize::from(random[0] % 100)] = random[1];
            fuzz_checkpoint::<PartitionMachine>(&damaged);
        }
    }
}
