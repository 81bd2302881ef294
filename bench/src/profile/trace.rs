//! Counts of one program run, from the function and stack pointer at each instruction.

use super::symbols::Symbol;

#[derive(Debug, Default)]
pub(super) struct Trace {
    /// Calls to helpers and BPF functions, including nested calls. Each return is slow under the mitigation of
    /// speculative return stack overflow.
    pub(super) calls: u32,
    pub(super) tail_calls: u32,
    /// In the order of their first instruction.
    pub(super) functions: Vec<Function>,
    /// The index into `functions`, and the stack pointer, of the last instruction.
    last: Option<(usize, u64)>,
    /// Where the return address of each unfinished call is.
    frames: Vec<u64>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Function {
    pub(super) name: String,
    /// By call or by jump.
    pub(super) entries: u32,
    /// Its own, without those of its callees.
    pub(super) instructions: u32,
}

impl Trace {
    pub(super) fn instructions(&self) -> u32 {
        self.functions.iter().map(|it| it.instructions).sum()
    }

    pub(super) fn add(&mut self, symbol: &Symbol, stack: u64) {
        let known = self.functions.iter().position(|it| it.name == symbol.name);
        let index = known.unwrap_or_else(|| {
            self.functions.push(Function {
                name: symbol.name.clone(),
                entries: 0,
                instructions: 0,
            });
            self.functions.len() - 1
        });
        let is_entry = match self.last.replace((index, stack)) {
            None => true,
            Some((function, _)) if function == index => false,
            Some(_) if self.frames.pop_if(|frame| stack > *frame).is_some() => false,
            Some((_, before)) if stack + 8 == before => {
                self.frames.push(stack);
                self.calls += 1;
                true
            }
            Some(_) => {
                self.tail_calls += u32::from(symbol.is_bpf);
                true
            }
        };
        let function = &mut self.functions[index];
        function.entries += u32::from(is_entry);
        function.instructions += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_distinguished_from_pushes_jumps_and_returns() {
        let mut trace = Trace::default();
        for (name, stack) in [
            ("first", 1000),
            ("first", 992),
            ("helper", 984),
            ("jumped to by the helper", 984),
            ("first", 992),
            ("second", 992),
            ("helper", 984),
            ("second", 992),
        ] {
            trace.add(&Symbol { name: name.to_owned(), is_bpf: !name.contains("helper") }, stack);
        }
        assert_eq!((trace.instructions(), trace.calls, trace.tail_calls), (8, 2, 1));
        let counts: Vec<_> =
            trace.functions.iter().map(|it| (it.entries, it.instructions)).collect();
        assert_eq!(counts, [(1, 3), (2, 2), (1, 1), (1, 2)]);
    }
}
