# None of these disturbs a running member.
- name: Create directories
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    mode: "{{ '0700' if item in spare_own.private_directories else '0755' }}"
  loop: "{{ spare_work.directories }}"

- name: Copy keys
  ansible.builtin.copy:
    src: "{{ item.source }}"
    dest: "{{ item.target }}"
    mode: "{{ item.mode }}"
    owner: root
  loop: "{{ spare_work['keys'] }}"
  no_log: true
  diff: false
  vars:
    spare_done: copied keys

- name: Copy images
  ansible.builtin.include_tasks: images.yml
  when: spare_work.images | length > 0

# Approvals come after their images.
- name: Copy files
  ansible.builtin.copy:
    src: "{{ item.source }}"
    dest: "{{ item.target }}"
    mode: "{{ item.mode }}"
    owner: root
  loop: "{{ spare_work.files }}"
  diff: false
  vars:
    spare_done: copied files
