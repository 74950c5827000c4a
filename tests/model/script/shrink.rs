//! Shrinks a failing script: first by removing steps, then by simplifying those that remain.

use super::Step;
use proptest::strategy::ValueTree;

type Tree = Box<dyn ValueTree<Value = Step>>;

/// Returns the shortest failing variant that at most `runs` runs find. `failing_step` runs steps, and returns the index
/// of the one at which they fail in the same way as the original.
pub fn shrink(mut trees: Vec<Tree>, mut runs: usize, failing_step: impl Fn(&[Step]) -> Option<usize>) -> Vec<Step> {
    let mut steps: Vec<_> = trees.iter().map(|tree| tree.current()).collect();
    let mut run = |steps: &[Step]| runs.checked_sub(1).and_then(|left| (runs = left, failing_step(steps)).1);

    let mut chunk = steps.len().div_ceil(2);
    while chunk > 0 {
        // Later steps depend on earlier ones, so they go first.
        let mut end = steps.len() - 1;
        while end > 0 {
            let removed = end.saturating_sub(chunk)..end;
            end = removed.start;
            if let Some(last) = run(&[&steps[..removed.start], &steps[removed.end..]].concat()) {
                drop((steps.drain(removed.clone()), trees.drain(removed)));
                steps.truncate(last + 1);
                end = end.min(last);
            }
        }
        chunk /= 2;
    }

    for (index, tree) in trees.iter_mut().enumerate().take(steps.len()) {
        let mut has_variant = tree.simplify();
        for _ in 0..VARIANTS_PER_STEP {
            if !has_variant {
                break;
            }
            let mut variant = steps.clone();
            variant[index] = tree.current();
            has_variant = match run(&variant) {
                Some(_) => (steps = variant, tree.simplify()).1,
                None => tree.complicate(),
            };
        }
    }
    steps
}

const VARIANTS_PER_STEP: usize = 16;

#[test]
fn shrinking_keeps_only_the_steps_that_a_failure_needs() {
    use super::Action;
    let is_move = |step: &Step| matches!(step.action, Action::Move { .. });
    let failing_step = |steps: &[Step]| {
        let created = steps.iter().position(|step| matches!(step.action, Action::CreateTopics(_)))?;
        steps.iter().rposition(is_move).filter(|moved| *moved > created)
    };

    let mut trees = super::generate(1);
    trees.truncate(failing_step(&Vec::from_iter(trees.iter().map(|tree| tree.current()))).unwrap() + 1);
    let steps = shrink(trees, 1_000, failing_step);
    assert_eq!((steps.len(), failing_step(&steps)), (2, Some(1)), "{steps:#?}");
}
