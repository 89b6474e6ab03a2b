"""Code compares these sentences with those that other releases have stored or sent, so they never change."""

from txraft.formats import sentences
from txraft.net.handshake import not_added


def test_each_compared_sentence_has_the_words_of_the_releases():
    texts = {name: value for name, value in vars(sentences).items() if name.isupper() and isinstance(value, str)}
    assert texts == {
        "ALL_IS_WELL": "Healthy",
        "BESIDE_STANDBY": "snapshots aren't compared while a server is on standby",
        "CHECKS_PAUSED": "a deployment or a rebuild is under way",
        "DIGEST_FAILED": "its digest failed: ",
        "IN_SNAPSHOTS": "the snapshots",
        "KEYS_ARE_OFF": "ON DELETE does nothing while foreign keys are off, so change that row, too",
        "NO_CHILD": "no child process writes its snapshots",
        "NO_DIGEST": "the state machine doesn't provide IComparedMachine",
        "OTHER_RECEIVER": "has this address: correct the address",
        "OWN_LINK": "this server",
        "ROLE_IN_TERM": "{role} in term {term}",
        "SNAPSHOTS_DIFFER": "the snapshots differ",
        "TIMED_SNAPSHOT_FAILED": "a timed snapshot has failed; see its log",
        "TRY_ANOTHER": ". If the cluster compares its replicas, try a server other than",
        "UNKNOWN_FIELDS": "the active version doesn't say which fields",
        "WRONG_REPLAY": "its replay of the log differs, and nothing has confirmed its state",
    }


def test_the_refusal_that_a_new_server_expects_has_the_words_of_the_releases():
    assert not_added("s4") == "'s4' is not a member of the cluster: run `raftctl add` to make it one"
