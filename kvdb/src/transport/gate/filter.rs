//! Removes the protocols that a peer's tier does not permit from every negotiation on its connections.

use std::task::{Context, Poll};

use kvdb_proto::internal::Permit;
use libp2p::Stream;
use libp2p::core::upgrade::{InboundUpgrade, OutboundUpgrade, UpgradeInfo};
use libp2p::swarm::handler::{
    ConnectionEvent, ConnectionHandler, ConnectionHandlerEvent, DialUpgradeError,
    FullyNegotiatedInbound, FullyNegotiatedOutbound, InboundUpgradeSend, ListenUpgradeError,
    OutboundUpgradeSend, SubstreamProtocol, UpgradeInfoSend,
};

/// A connection handler, an upgrade or a list of protocols, restricted to a tier.
pub(crate) struct Filtered<T>(pub(super) T, pub(super) Permit);

impl<I: Iterator<Item: AsRef<str>>> Iterator for Filtered<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        self.0.find(|protocol| self.1.permits(protocol.as_ref()))
    }
}

impl<U: UpgradeInfoSend> UpgradeInfo for Filtered<U> {
    type Info = U::Info;
    type InfoIter = Filtered<U::InfoIter>;

    fn protocol_info(&self) -> Self::InfoIter {
        Filtered(self.0.protocol_info(), self.1)
    }
}

impl<U: InboundUpgradeSend> InboundUpgrade<Stream> for Filtered<U> {
    type Output = U::Output;
    type Error = U::Error;
    type Future = U::Future;

    fn upgrade_inbound(self, stream: Stream, protocol: U::Info) -> U::Future {
        self.0.upgrade_inbound(stream, protocol)
    }
}

impl<U: OutboundUpgradeSend> OutboundUpgrade<Stream> for Filtered<U> {
    type Output = U::Output;
    type Error = U::Error;
    type Future = U::Future;

    fn upgrade_outbound(self, stream: Stream, protocol: U::Info) -> U::Future {
        self.0.upgrade_outbound(stream, protocol)
    }
}

impl<H: ConnectionHandler> ConnectionHandler for Filtered<H> {
    type FromBehaviour = H::FromBehaviour;
    type ToBehaviour = H::ToBehaviour;
    type InboundProtocol = Filtered<H::InboundProtocol>;
    type OutboundProtocol = Filtered<H::OutboundProtocol>;
    type InboundOpenInfo = H::InboundOpenInfo;
    type OutboundOpenInfo = H::OutboundOpenInfo;

    fn listen_protocol(&self) -> SubstreamProtocol<Self::InboundProtocol, H::InboundOpenInfo> {
        self.0
            .listen_protocol()
            .map_upgrade(|upgrade| Filtered(upgrade, self.1))
    }

    fn connection_keep_alive(&self) -> bool {
        self.0.connection_keep_alive()
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, H::OutboundOpenInfo, H::ToBehaviour>>
    {
        let event = self.0.poll(cx);
        event.map(|event| event.map_protocol(|upgrade| Filtered(upgrade, self.1)))
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<Option<H::ToBehaviour>> {
        self.0.poll_close(cx)
    }

    fn on_behaviour_event(&mut self, event: H::FromBehaviour) {
        self.0.on_behaviour_event(event);
    }

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<
            '_,
            Self::InboundProtocol,
            Self::OutboundProtocol,
            H::InboundOpenInfo,
            H::OutboundOpenInfo,
        >,
    ) {
        use ConnectionEvent as E;
        // Only the type parameters change.
        self.0.on_connection_event(match event {
            E::FullyNegotiatedInbound(FullyNegotiatedInbound { protocol, info }) => {
                E::FullyNegotiatedInbound(FullyNegotiatedInbound { protocol, info })
            }
            E::FullyNegotiatedOutbound(FullyNegotiatedOutbound { protocol, info }) => {
                E::FullyNegotiatedOutbound(FullyNegotiatedOutbound { protocol, info })
            }
            E::DialUpgradeError(DialUpgradeError { info, error }) => {
                E::DialUpgradeError(DialUpgradeError { info, error })
            }
            E::ListenUpgradeError(ListenUpgradeError { info, error }) => {
                E::ListenUpgradeError(ListenUpgradeError { info, error })
            }
            E::AddressChange(change) => E::AddressChange(change),
            E::LocalProtocolsChange(change) => E::LocalProtocolsChange(change),
            E::RemoteProtocolsChange(change) => E::RemoteProtocolsChange(change),
            _ => return,
        });
    }
}
