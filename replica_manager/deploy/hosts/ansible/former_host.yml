# The playbook for the host that a member has left. `replica_manager.deploy.hosts.former_hosts` sets its variable.
- name: Take the keys from a former host
  hosts: all
  gather_facts: false
  tasks:
    - name: Stop the member, and erase its keys
      ansible.builtin.import_role:
        name: spare
        tasks_from: former_host
