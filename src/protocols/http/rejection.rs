//! Why messages are rejected.

/// The reason why a message was rejected, and the status to return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// Status for the client; meaningful for requests only.
    pub status: u16,
    pub reason: RejectionReason,
}

impl Rejection {
    #[cold]
    #[inline(never)]
    pub(super) const fn new(status: u16, reason: RejectionReason) -> Self {
        Self { status, reason }
    }

    #[cold]
    #[inline(never)]
    pub(super) const fn bad(reason: RejectionReason) -> Self {
        Self::new(400, reason)
    }
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// The reason why a request or a response is rejected.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum RejectionReason {
            $($(#[$doc])* $variant,)*
        }

        impl RejectionReason {
            /// Returns the name in logs and responses.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

reasons! {
    BareLf = "bare-lf",
    /// An earlier part of the body was rejected.
    BodyRejected = "body-rejected",
    BodyTooLarge = "body-too-large",
    BodyTruncated = "body-truncated",
    ChunkEnd = "chunk-end",
    ChunkExtension = "chunk-extension",
    /// The lines with the sizes of chunks are too long for so little data.
    ChunkOverhead = "chunk-overhead",
    ChunkSize = "chunk-size",
    /// The method is CONNECT.
    Connect = "connect",
    /// The Connection field has too many options.
    ConnectionOptions = "connection-options",
    ContentLength = "content-length",
    ContentLengthDiffers = "content-length-differs",
    ContentLengthRepeated = "content-length-repeated",
    EmptyLines = "empty-lines",
    Expectation = "expectation",
    FieldName = "field-name",
    FieldValue = "field-value",
    HeadTooLarge = "head-too-large",
    Host = "host",
    HostEmpty = "host-empty",
    HostMissing = "host-missing",
    HostRepeated = "host-repeated",
    LengthAndChunked = "length-and-chunked",
    LineEnd = "line-end",
    /// The request has passed weir too often.
    Loop = "loop",
    MaxForwards = "max-forwards",
    MaxForwardsZero = "max-forwards-zero",
    MethodTooLong = "method-too-long",
    /// The response ends with its TLS connection, and no close_notify shows that it is complete.
    NoCloseNotify = "no-close-notify",
    ObsFold = "obs-fold",
    RequestLine = "request-line",
    /// The body has a second value for the key by which a shard rule has routed it.
    ShardKeyRepeated = "shard-key-repeated",
    StatusLine = "status-line",
    TargetByte = "target-byte",
    TargetForm = "target-form",
    TargetFragment = "target-fragment",
    TargetTooLong = "target-too-long",
    TooManyFields = "too-many-fields",
    TooManyInterims = "too many interim responses",
    TooManyTrailers = "too-many-trailers",
    TraceBody = "trace-body",
    Trailer = "trailer",
    TrailersTooLarge = "trailers-too-large",
    /// A coding before `chunked` is unknown.
    TransferCoding = "transfer-coding",
    TransferEncoding = "transfer-encoding",
    TransferEncodingInHttp10 = "transfer-encoding-1.0",
    TransferEncodingRepeated = "transfer-encoding-repeated",
    UnwantedUpgrade = "101 not asked for",
    Version = "version",
}

impl RejectionReason {
    /// Whether responses that the parser rejects for this reason are accepted from old servers, as
    /// a rule.
    #[must_use]
    pub fn is_accepted_as_legacy(self) -> bool {
        let is_of_head = matches!(
            self,
            Self::BareLf
                | Self::FieldValue
                | Self::LengthAndChunked
                | Self::ObsFold
                | Self::TooManyFields
                | Self::TransferEncodingInHttp10
        );
        // See `Body::accept_legacy`.
        let is_of_body = matches!(self, Self::ChunkEnd | Self::ChunkSize | Self::NoCloseNotify);
        is_of_head || is_of_body
    }
}
