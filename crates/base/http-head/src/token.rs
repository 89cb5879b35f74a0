//! The names that the proxy acts on, or that most messages have.

macro_rules! tokens {
    ($($token:ident = $name:literal,)*) => {
        /// A well-known field name.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Token {
            $(#[doc = stringify!($name)] $token,)*
        }

        const NAMES: &[&str] = &[$(text($name)),*];

        const ALL: &[Token] = &[$(Token::$token),*];

        impl Token {
            /// The token of a lower-case name.
            pub const fn of(name: &[u8]) -> Option<Self> {
                match name {
                    $($name => Some(Self::$token),)*
                    _ => None,
                }
            }
        }
    };
}

tokens! {
    Accept = b"accept",
    AcceptEncoding = b"accept-encoding",
    AcceptLanguage = b"accept-language",
    AcceptRanges = b"accept-ranges",
    AccessControlAllowOrigin = b"access-control-allow-origin",
    Age = b"age",
    Authorization = b"authorization",
    CacheControl = b"cache-control",
    Connection = b"connection",
    ContentDisposition = b"content-disposition",
    ContentEncoding = b"content-encoding",
    ContentLength = b"content-length",
    ContentRange = b"content-range",
    ContentType = b"content-type",
    Cookie = b"cookie",
    Date = b"date",
    Etag = b"etag",
    Expect = b"expect",
    Expires = b"expires",
    GrpcStatus = b"grpc-status",
    GrpcTimeout = b"grpc-timeout",
    Host = b"host",
    Http2Settings = b"http2-settings",
    IfModifiedSince = b"if-modified-since",
    IfNoneMatch = b"if-none-match",
    KeepAlive = b"keep-alive",
    LastModified = b"last-modified",
    Link = b"link",
    Location = b"location",
    Origin = b"origin",
    ProxyAuthenticate = b"proxy-authenticate",
    ProxyAuthorization = b"proxy-authorization",
    ProxyConnection = b"proxy-connection",
    Range = b"range",
    Referer = b"referer",
    SecChUa = b"sec-ch-ua",
    SecChUaMobile = b"sec-ch-ua-mobile",
    SecChUaPlatform = b"sec-ch-ua-platform",
    SecFetchDest = b"sec-fetch-dest",
    SecFetchMode = b"sec-fetch-mode",
    SecFetchSite = b"sec-fetch-site",
    SecWebsocketKey = b"sec-websocket-key",
    Server = b"server",
    SetCookie = b"set-cookie",
    StrictTransportSecurity = b"strict-transport-security",
    Te = b"te",
    Trailer = b"trailer",
    TransferEncoding = b"transfer-encoding",
    Upgrade = b"upgrade",
    UserAgent = b"user-agent",
    Vary = b"vary",
    Via = b"via",
    WwwAuthenticate = b"www-authenticate",
    XContentTypeOptions = b"x-content-type-options",
    XEnvoyOriginalPath = b"x-envoy-original-path",
    XForwardedClientCert = b"x-forwarded-client-cert",
    XForwardedFor = b"x-forwarded-for",
    XForwardedProto = b"x-forwarded-proto",
    XRequestId = b"x-request-id",
    XSkeinCaller = b"x-skein-caller",
    XSkeinIsolate = b"x-skein-isolate",
    XSkeinLoop = b"x-skein-loop",
}

const fn text(name: &[u8]) -> &str {
    match str::from_utf8(name) {
        Ok(text) => text,
        Err(_) => panic!("names are ASCII"),
    }
}

impl Token {
    /// The number of tokens. As integers, they are all below it.
    pub const COUNT: usize = NAMES.len();

    /// The name, in lower case.
    #[inline]
    pub const fn as_str(self) -> &'static str {
        NAMES[self as usize]
    }
}

/// No token's name is longer. A name is compared a word at a time.
pub(crate) const BLOCK_BYTES: usize = 32;

type Block = [u8; BLOCK_BYTES];

/// Ignores case. If a new token collides with another, the build fails and needs another factor.
#[inline(always)]
const fn hash(name: &Block, len: usize) -> usize {
    let sample =
        u32::from_le_bytes([name[0], name[len - 2], name[len - 1], len as u8]) | 0x0020_2020;
    (sample.wrapping_mul(0x34ec_f2ed) >> 24) as usize
}

/// Each name, filled up with zeros.
static BLOCKS: [Block; Token::COUNT] = {
    let (mut blocks, mut at) = ([[0; _]; _], 0);
    while at < Token::COUNT {
        let block: &mut Block = &mut blocks[at];
        block
            .split_at_mut(NAMES[at].len())
            .0
            .copy_from_slice(NAMES[at].as_bytes());
        at += 1;
    }
    blocks
};

static BY_HASH: [Option<Token>; 256] = {
    let (mut tokens, mut at) = ([None; _], 0);
    while at < Token::COUNT {
        assert!(
            tokens[hash(&BLOCKS[at], NAMES[at].len())]
                .replace(ALL[at])
                .is_none()
        );
        at += 1;
    }
    tokens
};

/// The token of the first `len` bytes, in any case. Those that match are made lower case. They
/// must have no control character except tabs, because setting the case bit would disguise it.
#[inline(always)]
pub(crate) fn recognize(block: &mut Block, len: usize) -> Option<Token> {
    static MASKS: [Block; 2] = [[0xff; _], [0; _]];
    let token = BY_HASH[(2..=BLOCK_BYTES).contains(&len).then(|| hash(block, len))?]?;
    let mask: &Block = MASKS.as_flattened()[BLOCK_BYTES - len..].first_chunk()?;
    let word = |block: &Block, at: usize| u64::from_ne_bytes(block.as_chunks().0[at]);
    let name = &BLOCKS[token as usize];
    for at in 0..BLOCK_BYTES / 8 {
        let (found, mask) = (word(block, at), word(mask, at));
        // Every byte of a token's name has the case bit.
        if (found | u64::from_ne_bytes([0x20; 8])) & mask != word(name, at) {
            return None;
        }
        block.as_chunks_mut().0[at] = (found | word(name, at)).to_ne_bytes();
        if len <= at * 8 + 8 {
            break;
        }
    }
    Some(token)
}

/// A set of tokens, in one word.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TokenSet(pub(crate) u64);

// Two more bits stand for the names without a token.
const _: () = assert!(Token::COUNT + 2 <= u64::BITS as usize);

impl TokenSet {
    /// The set of `tokens`.
    pub const fn of(tokens: &[Token]) -> Self {
        Self(0).with(tokens)
    }

    /// This set and `tokens`.
    pub const fn with(mut self, mut tokens: &[Token]) -> Self {
        while let [first, rest @ ..] = tokens {
            self.0 |= bit(Some(*first));
            tokens = rest;
        }
        self
    }

    /// This set, and `token` if `condition` holds.
    #[inline]
    pub const fn with_if(self, condition: bool, token: Token) -> Self {
        Self(self.0 | (condition as u64) << token as u32)
    }

    /// False for a name without a token.
    #[inline]
    pub const fn contains(self, token: Option<Token>) -> bool {
        self.0 & bit(token) != 0
    }
}

#[inline]
pub(crate) const fn bit(token: Option<Token>) -> u64 {
    1 << match token {
        Some(token) => token as usize,
        None => Token::COUNT,
    }
}
