- name: Log in
  ansible.builtin.raw: if [ "$(id -u)" = 0 ]; then echo is-root; fi
  changed_when: false
  timeout: 120
  register: spare_login

# The limits keep an intruder on the host from holding the command.
- name: Erase the keys
  become: "{{ 'is-root' not in spare_login.stdout_lines }}"
  spare_host:
    operation: disown
    layout: "{{ spare_former }}"
  timeout: 600
