//! Macros that compile a stage as global functions of the object, one for each hook and IP version.
//!
//! The verifier checks a global function once, for any arguments, instead of in every state that it is called from
//! (Linux 5.6). In return it takes only the context and numbers, and parses the packet again. A stage names the
//! next one in its [verdict](super::Verdict::pack) instead of calling it, because all frames of a call chain share
//! 512 bytes of stack.
//!
//! The names given to these macros appear in `bpftool prog dump`.

/// Declares `$name`, which runs `$body` in the global function `$xdp` or `$tc`.
macro_rules! global {
    (
        $(#[$attribute:meta])*
        $vis:vis fn $name:ident[$xdp:ident, $tc:ident]($packet:ident $(, $word:ident)?) $body:block
    ) => {
        $(#[$attribute])*
        #[inline(always)]
        $vis fn $name(packet: &mut $crate::packet::Packet<'_, impl $crate::hook::Hook> $(, $word: u64)?) -> u64 {
            use aya_ebpf::bindings::{__sk_buff, xdp_md};
            use aya_ebpf::programs::{TcContext, XdpContext};

            #[unsafe(no_mangle)]
            #[inline(never)]
            extern "C" fn $xdp(ctx: *mut xdp_md $(, $word: u64)?) -> u64 {
                let mut ctx = XdpContext::new(ctx);
                let $packet = &mut $crate::packet::Packet::xdp(&mut ctx);
                $body
            }

            #[unsafe(no_mangle)]
            #[inline(never)]
            extern "C" fn $tc(ctx: *mut __sk_buff $(, $word: u64)?) -> u64 {
                let mut ctx = TcContext::new(ctx);
                let $packet = &mut $crate::packet::Packet::tc(&mut ctx);
                $body
            }

            match $crate::hook::Frame::raw(packet.context()) {
                $crate::hook::Raw::Xdp(ctx) => $xdp(ctx $(, $word)?),
                $crate::hook::Raw::Tc(ctx) => $tc(ctx $(, $word)?),
            }
        }
    };
}

/// Declares `$name::<F>(packet, word)`, which runs a function that takes and returns packed values (`raw`), or one that
/// takes a [`BackendChoice`](super::BackendChoice) and drops the packet unless it returns a verdict (`chosen`). The
/// flag of a first fragment passes through.
macro_rules! stage {
    ($name:ident[$xdp4:ident, $xdp6:ident, $tc4:ident, $tc6:ident] = $kind:ident($function:ident)) => {
        /// Runs this stage as a global function.
        #[inline(always)]
        pub fn $name<F: $crate::family::Family>(
            packet: &mut $crate::packet::Packet<'_, impl $crate::hook::Hook>,
            word: u64,
        ) -> u64 {
            global!(fn v4[$xdp4, $tc4](packet, word) { stage!(@call $kind $function V4 packet word) });
            global!(fn v6[$xdp6, $tc6](packet, word) { stage!(@call $kind $function V6 packet word) });
            if F::IS_V4 { v4(packet, word) } else { v6(packet, word) }
        }
    };
    (@call $kind:ident $function:ident $family:ident $packet:ident $word:ident) => {{
        let flag = $word & $crate::ingress::FIRST_FRAGMENT;
        // LLVM would omit an unused argument at the call, where the verifier requires it.
        let word = core::hint::black_box($word ^ flag);
        stage!(@$kind $function::<$crate::family::$family>, $packet, word) | flag
    }};
    (@raw $function:expr, $packet:ident, $word:ident) => {
        $function($packet, $word)
    };
    (@chosen $function:expr, $packet:ident, $word:ident) => {
        $function($packet, $crate::ingress::BackendChoice::unpack($word))
            .unwrap_or($crate::ingress::Verdict::done($crate::ingress::Action::Drop))
            .pack()
    };
}
