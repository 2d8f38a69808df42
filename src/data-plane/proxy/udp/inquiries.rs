//! Finds flows for operators, who list and close them like connections.

use weir_base::limits::WALKED_MAX;
use weir_base::slab::Key;
use weir_base::time::closing_window::ClosingWindow;

use super::UdpListeners;
use super::flow::UdpFlow;
use super::sockets::SocketIndex;

/// The position in the key of the first flow. No connection has one that is as high.
const FIRST_POSITION: u32 = 1 << 31;

impl UdpListeners {
    /// Adds the keys of the flows at [`WALKED_MAX`] sockets from `first` on, and returns where to
    /// go on.
    pub(crate) fn walk(&self, first: u32, keys: &mut Vec<Key>) -> Option<u32> {
        let sockets = &self.flows.sockets;
        let end = sockets.end().min(first + WALKED_MAX as u32);
        let found = (first..end).map(SocketIndex);
        keys.extend(found.filter_map(|index| Some(flow_key(index, sockets.flow(index)?))));
        (end < sockets.end()).then_some(end)
    }

    /// Returns the flow of a key from [`Self::walk`].
    pub(crate) fn find(&self, key: Key) -> Option<&UdpFlow> {
        self.flows.sockets.flow(socket_index(key)?)
    }

    /// Has the review end a flow within a window. Returns false if the key is not that of a flow.
    pub(crate) fn order_closing(&mut self, key: Key, window: ClosingWindow) -> bool {
        let Some(flow) = socket_index(key).and_then(|index| self.flows.sockets.flow_mut(index))
        else {
            return false;
        };
        flow.closing_micros = flow.closing_micros.min(window.closing_time(flow.chance));
        true
    }
}

/// The generation distinguishes a flow from the others that use its socket.
fn flow_key(index: SocketIndex, flow: &UdpFlow) -> Key {
    Key::new(FIRST_POSITION + index.0, flow.chance as u32)
}

fn socket_index(key: Key) -> Option<SocketIndex> {
    key.index().checked_sub(FIRST_POSITION).map(SocketIndex)
}
