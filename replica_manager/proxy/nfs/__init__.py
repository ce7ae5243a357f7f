"""The part of the proxy that serves NFS clients: `spare proxy --nfs-listen`.

In:     MOUNT 3 and NFS 3 calls on one TCP port, from privileged ports in the networks that the operator has named.
Out:    signed requests to the cell; its replies; a refusal of each file lock.
Owns:   the connections, the limit on the calls in memory, the identity of clients, and the cookies of listings.
Never:  answers with an error where another attempt would find the outcome; judges the arguments of a call.
Source: RFC 5531; Castro and Liskov, "Practical Byzantine Fault Tolerance and Proactive Recovery", section 7.3.
"""
