"""Plants a defect in every store of the image. Python imports this file at its start, as `sitecustomize`.

A store cannot apply an update that contains `unappliable`. With `unloadable`, it cannot load such a snapshot either.
"""

from exec_wrapper.adapters import state

make_sound_store = state.make_store


def checked(data, *words):
    if any(word in data for word in words):
        raise ValueError("planted defect")
    return data


def make_store(*arguments):
    store = make_sound_store(*arguments)
    apply, take_state = store.apply, store.take_state
    store.apply = lambda update: apply(checked(update, b"unappliable", b"unloadable"))
    store.take_state = lambda records: take_state(checked(record, b"unloadable") for record in records)
    return store


state.make_store = make_store
