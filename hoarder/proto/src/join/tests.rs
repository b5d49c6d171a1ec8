use super::*;
use crate::testing::{assert_pinned, member};

fn token() -> Token {
    let addresses = vec!["/ip4/10.0.0.1/tcp/7071".parse().unwrap()];
    Token::new(member(1), addresses, false, InvitationSecret([7; 16])).unwrap()
}

#[test]
fn token_survives_line_wrapping_but_no_truncation_or_typo() {
    let text = token().reveal();
    let (head, tail) = text.split_at(40);
    assert_eq!(format!(" {head}\r\n{tail}\n").parse(), Ok(token()));
    for at in 0..text.len() {
        assert!(text[..at].parse::<Token>().is_err());
        let mut typo = text.clone();
        typo.replace_range(at..=at, if &text[at..=at] == "A" { "B" } else { "A" });
        assert!(typo.parse::<Token>().is_err());
    }
}

#[test]
fn invitation_proof_holds_only_for_its_secret_and_both_peers() {
    let [joiner, issuer, other] = [1, 2, 3].map(member);
    let secret = token().secret;
    let proof = secret.prove(&joiner, &issuer);
    let stored = secret.stored_key();
    assert!(proof.verify(&stored, &joiner, &issuer));
    assert!(!proof.verify(&stored, &other, &issuer));
    assert!(!proof.verify(&stored, &joiner, &other));
    let wrong = InvitationSecret([8; 16]).prove(&joiner, &issuer);
    assert!(!wrong.verify(&stored, &joiner, &issuer));
}

#[test]
fn fleet_secret_proof_cannot_be_relayed_or_reflected() {
    let [a, b, c] = [1, 2, 3].map(member);
    let secret: FleetSecret = "0123456789abcdef".parse().unwrap();
    let other: FleetSecret = "0123456789abcdeF".parse().unwrap();
    let proof = secret.prove(Side::Client, &a, &b);
    assert!(secret.verify(Side::Client, &a, &b, &proof));
    assert!(!other.verify(Side::Client, &a, &b, &proof));
    assert!(!secret.verify(Side::Server, &a, &b, &proof));
    for (from, to) in [(b, a), (a, c), (c, b)] {
        assert!(!secret.verify(Side::Client, &from, &to, &proof));
    }
}

#[test]
fn messages_round_trip_and_truncated_ones_are_rejected() {
    let token = token();
    let election = Election::new(member(2), 3, Vote::default(), 0, std::time::Duration::ZERO);
    let hello = election.hello(token.addresses[0].clone());
    let proof = token.secret.prove(&member(2), &token.issuer);
    let roster = Roster::from([(token.issuer, token.addresses)]);
    let requests = [
        Request::Redeem(proof, "edge-1".parse().ok()),
        Request::Hello([1; 32], Box::new(hello)),
    ];
    assert_pinned(
        &requests.each_ref().map(Request::encode),
        "ad38eed65692a89c",
    );
    for request in requests {
        let bytes = request.encode();
        assert!((0..bytes.len()).all(|len| read_any(&bytes[..len]) == 0));
        assert_eq!(Request::decode(bytes), Ok(request));
    }
    let responses = [
        Response::Member(roster.clone()),
        Response::Replica(roster),
        Response::Forming(Box::default()),
        Response::Refused(JoinRefusal::Unavailable),
    ];
    let responses = responses.map(SignedResponse::from);
    assert_pinned(
        &responses.each_ref().map(SignedResponse::encode),
        "4dc2e99660f60218",
    );
    for response in responses {
        let bytes = response.encode();
        assert!((0..bytes.len()).all(|len| read_any(&bytes[..len]) == 0));
        assert_eq!(SignedResponse::decode(bytes), Ok(response));
    }
}
