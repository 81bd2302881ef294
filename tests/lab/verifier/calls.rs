//! Computes a program's maximum stack depth from its call graph, as the kernel does.

use std::collections::BTreeMap;

use aya_obj::generated::bpf_insn;

/// `BPF_JMP | BPF_CALL`.
const CALL: u8 = 0x85;
/// `BPF_LD | BPF_IMM | BPF_DW`, of which a function's address is one kind.
const ADDRESS: u8 = 0x18;
/// `BPF_PSEUDO_CALL` and `BPF_PSEUDO_FUNC`, in the source register.
const OWN_FUNCTION: u8 = 1;
const FUNCTION_ADDRESS: u8 = 4;
/// The helper ID of `bpf_tail_call`.
const TAIL_CALL: i32 = 12;

/// The functions of a program, in the order in which the kernel numbers them.
#[derive(Debug)]
pub(super) struct Calls(Vec<Function>);

#[derive(Debug)]
struct Function {
    /// The indices of the callees.
    calls: Vec<usize>,
    has_tail_call: bool,
}

/// A call chain and its stack usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Chain {
    /// Bytes of stack.
    pub(super) bytes: u32,
    /// Function indices, outermost first.
    pub(super) functions: Vec<usize>,
}

impl Calls {
    /// Builds the call graph of a relocated program.
    pub(super) fn of(program: &[bpf_insn]) -> Self {
        let is_function = |insn: &bpf_insn| {
            let source = insn.src_reg();
            (insn.code, source) == (CALL, OWN_FUNCTION)
                || (insn.code, source) == (ADDRESS, FUNCTION_ADDRESS)
        };
        let target = |at: usize, insn: &bpf_insn| at.wrapping_add_signed(insn.imm as isize + 1);
        let used = program.iter().enumerate().filter(|(_, insn)| is_function(insn));
        let mut starts: Vec<usize> = used.map(|(at, insn)| target(at, insn)).collect();
        starts.push(0);
        starts.sort_unstable();
        starts.dedup();
        let ends = starts.iter().skip(1).copied().chain([program.len()]);
        let functions = starts.iter().zip(ends).map(|(&start, end)| {
            let body = program.iter().enumerate().take(end).skip(start);
            let calls = body.clone().filter(|(_, insn)| is_function(insn));
            let calls = calls.filter_map(|(at, insn)| starts.binary_search(&target(at, insn)).ok());
            let has_tail_call = body
                .clone()
                .any(|(_, insn)| (insn.code, insn.src_reg(), insn.imm) == (CALL, 0, TAIL_CALL));
            Function { calls: calls.collect(), has_tail_call }
        });
        Self(functions.collect())
    }

    /// The chain with the highest stack usage, given each function's frame size.
    pub(super) fn deepest(&self, frames: &[u32]) -> Chain {
        self.from(0, frames, &|_| true, &mut BTreeMap::new()).unwrap_or_default()
    }

    /// The maximum stack usage at a tail call, excluding the frame of the function that makes it.
    pub(super) fn before_tail_call(&self, frames: &[u32]) -> u32 {
        let ends = |number: usize| number != 0 && self.0[number].has_tail_call;
        let without_last = |number: usize| if ends(number) { 0 } else { frames[number] };
        let frames: Vec<u32> = (0..self.0.len()).map(without_last).collect();
        let chain = self.from(0, &frames, &ends, &mut BTreeMap::new());
        chain.map_or(0, |chain| chain.bytes)
    }

    /// The deepest chain that begins with this function and ends with one that `is_end`.
    fn from(
        &self,
        number: usize,
        frames: &[u32],
        is_end: &impl Fn(usize) -> bool,
        known: &mut BTreeMap<usize, Option<Chain>>,
    ) -> Option<Chain> {
        if let Some(known) = known.get(&number) {
            return known.clone();
        }
        let mut best = is_end(number).then(Chain::default);
        for &next in &self.0[number].calls {
            let chain = self.from(next, frames, is_end, known);
            if let Some(chain) =
                chain.filter(|new| best.as_ref().is_none_or(|old| new.bytes > old.bytes))
            {
                best = Some(chain);
            }
        }
        if let Some(chain) = &mut best {
            chain.bytes += frames[number];
            chain.functions.insert(0, number);
        }
        known.insert(number, best.clone());
        best
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn insn(code: u8, source: u8, imm: i32) -> bpf_insn {
        let mut insn = bpf_insn { code, _bitfield_1: Default::default(), off: 0, imm };
        insn.set_src_reg(source);
        insn
    }

    const fn exit() -> (u8, u8, i32) {
        (0x95, 0, 0)
    }

    /// 0 calls 1 and 2, 2 calls 1, and 1 makes a tail call.
    fn program() -> Vec<bpf_insn> {
        let words = [
            (CALL, OWN_FUNCTION, 2),
            (CALL, OWN_FUNCTION, 3),
            exit(),
            (CALL, 0, TAIL_CALL),
            exit(),
            (CALL, OWN_FUNCTION, -3),
            exit(),
        ];
        words.into_iter().map(|(code, source, imm)| insn(code, source, imm)).collect()
    }

    #[test]
    fn the_deepest_call_chain_sums_its_stack_frames() {
        let calls = Calls::of(&program());
        assert_eq!(calls.deepest(&[32, 64, 96]), Chain { bytes: 192, functions: vec![0, 2, 1] });
        assert_eq!(calls.deepest(&[32, 64, 0]), Chain { bytes: 96, functions: vec![0, 1] });
    }

    #[test]
    fn stack_depth_before_a_tail_call_sums_the_callers_frames() {
        assert_eq!(Calls::of(&program()).before_tail_call(&[32, 64, 96]), 128);
        assert_eq!(Calls::of(&program()[3..5]).before_tail_call(&[32]), 0);
    }
}
