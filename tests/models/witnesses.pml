/* One configuration of Paxos with witnesses, up to and beyond the change that ends it.
 *
 * It follows agreement/paxos/: acceptor.py, proposer.py, election.py, witness.py and witness_release.py. Messages may be
 * lost, late or repeated. Either server may campaign, use the witness and propose the other's departure at any time,
 * and may learn a slot as soon as it is chosen. A promise arrives whole. Cells without witnesses are left out.
 *
 * Invariant: The servers deliver the same batch at each position. Until the next configuration has taken over, every
 *   quorum of members with intact disks has each delivered batch.
 * Bounds: Two servers, one witness, SLOTS slots and BALLOTS ballots, of which server 0 owns the odd ones. At most
 *   LOSSES members lose their disks.
 * Covers: A1, A4, S3, S4
 *
 * Holds (quick): SLOTS=1 BALLOTS=2 LOSSES=1
 * Holds (large): SLOTS=1 BALLOTS=4 LOSSES=2
 * Holds (large): SLOTS=2 BALLOTS=3 LOSSES=0
 * Holds (large): SLOTS=2 BALLOTS=2 LOSSES=1
 * Fails (quick): SLOTS=1 BALLOTS=2 LOSSES=0 WITHOUT_WITNESS_MEMORY -- S3: each server removes the other
 * Fails (long): SLOTS=1 BALLOTS=2 LOSSES=0 WITHOUT_WITNESS_LIMIT -- S3: each server has a quorum with one witness
 * Fails (large): SLOTS=2 BALLOTS=3 LOSSES=0 WITHOUT_LOG_END -- S3: a change is chosen below a decided slot
 * Fails (long): SLOTS=1 BALLOTS=1 LOSSES=0 WITHOUT_RELEASE_RULE -- S3: a batch is left on one server only
 * Fails (long): SLOTS=1 BALLOTS=2 LOSSES=0 WITHOUT_PROMISE -- A1: an old leader gets a vote after a newer promise
 * Fails (long): SLOTS=1 BALLOTS=3 LOSSES=0 WITHOUT_NEWEST_VOTE -- A1: a leader repeats an outdated proposal
 * Fails (long): SLOTS=1 BALLOTS=2 LOSSES=0 WITHOUT_DECIDED_PREFIX -- A1: a leader takes a decided slot for unused
 * Fails (long): SLOTS=1 BALLOTS=2 LOSSES=0 WITHOUT_SYNC -- A4: a power cut takes back a promise
 * Fails (long): SLOTS=1 BALLOTS=2 LOSSES=1 WITHOUT_INCARNATION -- S4: a member votes again without its disk
 */

/* Members 0 and 1 are the servers. A second witness votes only without the limit; a cell with f = 2 has one to spare
   after a departure. */
#ifdef WITHOUT_WITNESS_LIMIT
#define MEMBERS 4
#else
#define MEMBERS 3
#endif
#define WITNESS 2
#define IS_QUORUM(m) ((m) & ((m) - 1))

/* Batches: 1 + s is an entry of server s, and 3 + s the change after which only s remains. */
#define IS_CHANGE(v) ((v) == 3 || (v) == 4)
#define EMPTY 5
#define OF_NEXT_CONFIGURATION 6
#define AT(owner, slot) ((owner) * SLOTS + (slot))

/* the acceptors */
byte promised[MEMBERS], vote_ballot[MEMBERS * SLOTS];
byte decided[MEMBERS];                /* a server's decided prefix; the slots that a witness has discarded */
bool has_ended[MEMBERS];              /* it has left the configuration */
bool is_lost[MEMBERS];

/* the proposers */
byte ballot[2], promisers[2], decided_max[2], reported[2 * SLOTS], next_slot[2];
bool leads[2];

/* the messages of each ballot, which stay in the network; ballot 0 is not used */
byte proposed[(BALLOTS + 1) * SLOTS], voters[(BALLOTS + 1) * SLOTS];

byte order[SLOTS], loss_count;
bool is_released;
byte a, b, s, k, i, value, lacking;

#define TAKES_PART(a) (!has_ended[a] && !is_lost[a])

inline stand_down(server) {
  ballot[server] = 0; promisers[server] = 0; decided_max[server] = 0; next_slot[server] = 0; leads[server] = false;
  for (i : 0 .. SLOTS - 1) { reported[AT(server, i)] = 0 }
}

inline raise_promise(member, higher) {
  promised[member] = higher;
  if
  :: member < 2 && ballot[member] < higher -> stand_down(member)
  :: else
  fi
}

inline promise(member) {
  printf("member %d promises ballot %d to server %d\n", member, ballot[s], s);
  raise_promise(member, ballot[s]);
  promisers[s] = promisers[s] | 1 << member;
  decided_max[s] = (decided[member] > decided_max[s] -> decided[member] : decided_max[s]);
  for (i : 0 .. SLOTS - 1) {
    if
#ifdef WITHOUT_NEWEST_VOTE
    :: !reported[AT(s, i)] ->
#else
    :: vote_ballot[AT(member, i)] > reported[AT(s, i)] ->
#endif
       reported[AT(s, i)] = vote_ballot[AT(member, i)]
    :: else
    fi
  }
}

/* A slot below a reported vote gets an empty batch, and nothing is proposed above a change. */
inline propose() {
  k = next_slot[s];
  if
  :: reported[AT(s, k)] -> value = proposed[AT(reported[AT(s, k)], k)]
  :: !reported[AT(s, k)] && reported[AT(s, SLOTS - 1)] -> value = EMPTY
  :: else -> if :: value = 1 + s :: value = 3 + s fi
  fi;
  printf("server %d proposes %d for slot %d in ballot %d\n", s, value, k, ballot[s]);
  proposed[AT(ballot[s], k)] = value; reported[AT(s, k)] = 0;
  next_slot[s] = (IS_CHANGE(value) -> SLOTS : k + 1)
}

inline deliver(batch) {
  printf("server %d delivers %d at position %d\n", s, batch, decided[s]);
  assert(!order[decided[s]] || order[decided[s]] == batch);
  order[decided[s]] = batch; vote_ballot[AT(s, decided[s])] = 0; decided[s]++;
  if
  :: IS_CHANGE(batch) -> has_ended[s] = true; stand_down(s)
  :: else
  fi
}

inline forget(member) {
  promised[member] = 0; decided[member] = 0;
  for (i : 0 .. SLOTS - 1) { vote_ballot[AT(member, i)] = 0 }
}

inline check_copies() {
  for (k : 0 .. SLOTS - 1) {
    lacking = 0;
    for (a : 0 .. MEMBERS - 1) {
      b = vote_ballot[AT(a, k)];
      lacking = lacking + !(is_lost[a] || (a < 2 && decided[a] > k) || (b && proposed[AT(b, k)] == order[k]))
    }
    assert(!order[k] || order[k] == OF_NEXT_CONFIGURATION || is_released || lacking < 2)
  }
}

#ifdef WITHOUT_PROMISE
#define MAY_VOTE true
#else
#define MAY_VOTE (b >= promised[a])
#endif
#ifdef WITHOUT_DECIDED_PREFIX
#define HAS_PREFIX true
#else
#define HAS_PREFIX (decided[s] >= decided_max[s])
#endif
#ifdef WITHOUT_RELEASE_RULE
#define RELEASABLE decided[s]
#else
#define RELEASABLE (decided[0] < decided[1] -> decided[0] : decided[1])
#endif
#ifdef WITHOUT_LOG_END
#define MAY_LEARN (!is_lost[s])
#else
#define MAY_LEARN TAKES_PART(s)
#endif
#define REMAINS (has_ended[s] && !is_lost[s] && order[decided[s] - 1] == 3 + s)

active proctype cell() {
  do
  :: atomic {
       if
       :: select(s : 0 .. 1);
          if
          :: TAKES_PART(s) -> select(b : 1 .. BALLOTS);
             if
             :: b % 2 != s && b > promised[s] -> stand_down(s); ballot[s] = b; promise(s)
             :: else
             fi
          :: ballot[s] && !leads[s] -> select(a : 0 .. MEMBERS - 1);
             if
             :: TAKES_PART(a) && ballot[s] >= promised[a] -> promise(a)
             :: else
             fi
          :: !leads[s] && IS_QUORUM(promisers[s]) && HAS_PREFIX ->
             leads[s] = true; next_slot[s] = decided[s]; promisers[s] = 0; decided_max[s] = 0
          :: leads[s] && next_slot[s] < SLOTS -> propose()
          :: MAY_LEARN && decided[s] < SLOTS -> select(b : 1 .. BALLOTS);
             if
             :: IS_QUORUM(voters[AT(b, decided[s])]) -> value = proposed[AT(b, decided[s])]; deliver(value)
             :: else
             fi
          :: REMAINS && decided[s] < SLOTS -> deliver(OF_NEXT_CONFIGURATION)
          :: REMAINS && !is_released ->
             printf("the witness discards the configuration\n");
             is_released = true; forget(WITNESS);
#ifndef WITHOUT_WITNESS_MEMORY
             has_ended[WITNESS] = true
#endif
          :: TAKES_PART(s) && TAKES_PART(WITNESS) && decided[WITNESS] < RELEASABLE ->
             printf("the witness discards slot %d\n", decided[WITNESS]);
             vote_ballot[AT(WITNESS, decided[WITNESS])] = 0; decided[WITNESS]++
          :: else
          fi
       :: select(a : 0 .. MEMBERS - 1);
          if
          :: TAKES_PART(a) -> select(b : 1 .. BALLOTS); select(k : 0 .. SLOTS - 1);
             if
             :: proposed[AT(b, k)] && k >= decided[a] && MAY_VOTE ->
                printf("member %d votes for slot %d in ballot %d\n", a, k, b);
                raise_promise(a, b); vote_ballot[AT(a, k)] = b; voters[AT(b, k)] = voters[AT(b, k)] | 1 << a;
                /* It does not matter which quorum has chosen a batch, and forgetting that saves states. */
                voters[AT(b, k)] = (IS_QUORUM(voters[AT(b, k)]) -> 255 : voters[AT(b, k)])
             :: else
             fi
#ifdef WITHOUT_SYNC
          :: a == WITNESS && promised[a] -> promised[a] = 0; printf("member %d forgets its promise\n", a)
#endif
          :: !is_lost[a] && loss_count < LOSSES ->
             printf("member %d loses its disk\n", a);
             loss_count++; raise_promise(a, BALLOTS + 1); forget(a);
#ifdef WITHOUT_INCARNATION
             has_ended[a] = false
#else
             is_lost[a] = true
#endif
          :: else
          fi
       fi;
       d_step { check_copies(); a = 0; b = 0; s = 0; k = 0; i = 0; value = 0; lacking = 0 }
     }
  od
}
