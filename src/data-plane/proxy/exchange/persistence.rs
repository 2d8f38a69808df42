//! How the connection of a client goes on after an exchange (RFC 9112 section 9.3).

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Persistence {
    /// It may carry another request.
    KeepAlive,
    /// It ends, as the client has announced.
    ClientCloses,
    /// weir ends it, and the client may already have sent another request.
    WeirCloses,
    /// weir ends it, and only that marks the end of the response.
    UntilClose,
}

impl Persistence {
    /// Whether the connection ends with the exchange.
    #[inline]
    pub(crate) fn is_over(self) -> bool {
        self != Persistence::KeepAlive
    }

    /// Makes this exchange the last one on its connection.
    #[inline]
    pub(crate) fn end(&mut self) {
        if *self == Persistence::KeepAlive {
            *self = Persistence::WeirCloses;
        }
    }
}
