package spare;

import java.lang.instrument.ClassFileTransformer;
import java.lang.instrument.Instrumentation;
import java.lang.reflect.Method;
import java.security.ProtectionDomain;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.objectweb.asm.ClassReader;
import org.objectweb.asm.ClassVisitor;
import org.objectweb.asm.ClassWriter;
import org.objectweb.asm.Label;
import org.objectweb.asm.MethodVisitor;
import org.objectweb.asm.Opcodes;
import org.objectweb.asm.Type;

/** A change to the methods of one class. It adds no members, because the JVM may have loaded the class already. */
final class Patch implements Opcodes {
    /** Instructions for a method of the class {@code owner}. */
    interface Code {
        void emit(MethodVisitor out, String owner);
    }

    static final Code THIS = objectArgument(0);
    static final Code INT_ARGUMENT = (out, owner) -> out.visitVarInsn(ILOAD, 1);
    static final Code TOP = (out, owner) -> out.visitInsn(DUP);
    private static final Map<String, List<Patch>> BY_CLASS = new HashMap<>();
    private static final int VERSION_OFFSET = 7;

    private final String owner, prefix;
    private final Map<String, Object> constants = new HashMap<>();
    private Code entry, exit, condition, atCall;
    private Code[] replacement;
    private String callee;
    private boolean keepsCall, isOptional;

    private Patch(String owner, String prefix) {
        this.owner = owner;
        this.prefix = prefix;
    }

    /** Registers a patch of the methods whose name, followed by their descriptor, starts with {@code prefix}. */
    static Patch in(String owner, String prefix) {
        Patch patch = new Patch(owner, prefix);
        BY_CLASS.computeIfAbsent(owner, name -> new ArrayList<>()).add(patch);
        return patch;
    }

    /** Some versions of the class lack the method. Otherwise, that ends the JVM. */
    Patch optional() {
        isOptional = true;
        return this;
    }

    Patch atEntry(Code code) {
        entry = code;
        return this;
    }

    /** The code runs before each return, with the result on the stack. */
    Patch atExit(Code code) {
        exit = code;
        return this;
    }

    /** Replaces each read of a static field. */
    Patch fix(String field, Object value) {
        constants.put(field, value);
        return this;
    }

    void replace(Code... body) {
        replaceIf((out, owner) -> out.visitInsn(ICONST_1), body);
    }

    void replaceIf(Code test, Code... body) {
        condition = test;
        replacement = body;
    }

    void insteadOfCall(String name, Code code) {
        callee = name;
        atCall = code;
    }

    void afterCall(String name, Code code) {
        insteadOfCall(name, code);
        keepsCall = true;
    }

    static Code objectArgument(int slot) {
        return (out, owner) -> out.visitVarInsn(ALOAD, slot);
    }

    static Code field(String name, String type) {
        return (out, owner) -> {
            THIS.emit(out, owner);
            out.visitFieldInsn(GETFIELD, owner, name, type);
        };
    }

    static Code store(String name, String type, Object value) {
        return (out, owner) -> {
            THIS.emit(out, owner);
            out.visitLdcInsn(value);
            out.visitFieldInsn(PUTFIELD, owner, name, type);
        };
    }

    /** Calls a public static method. Leading parameters that have no argument are taken from the stack. */
    static Code call(Class<?> hooks, String name, Code... arguments) {
        for (Method hook : hooks.getMethods()) {
            if (!hook.getName().equals(name)) continue;
            String descriptor = Type.getMethodDescriptor(hook);
            return (out, owner) -> {
                for (Code argument : arguments) argument.emit(out, owner);
                out.visitMethodInsn(INVOKESTATIC, Type.getInternalName(hooks), name, descriptor, false);
            };
        }
        throw new IllegalArgumentException(name);
    }

    /** Applies all patches, to the classes that are loaded and to later ones. */
    static void install(Instrumentation instrumentation) throws Exception {
        instrumentation.addTransformer(new ClassFileTransformer() {
            @Override
            public byte[] transform(ClassLoader loader, String name, Class<?> old, ProtectionDomain domain, byte[] code) {
                List<Patch> patches = BY_CLASS.get(name);
                try {
                    return patches == null ? null : apply(patches, code.clone());
                } catch (Throwable error) { // The JVM would ignore it, and load the class unchanged.
                    Agent.halt("cannot adapt " + name + " (" + error + "); docs/serve/java.md lists the supported versions");
                    return null;
                }
            }
        }, true);
        List<Class<?>> loaded = new ArrayList<>();
        for (Class<?> one : instrumentation.getAllLoadedClasses())
            if (BY_CLASS.containsKey(Type.getInternalName(one))) loaded.add(one);
        instrumentation.retransformClasses(loaded.toArray(new Class<?>[0]));
    }

    private static byte[] apply(List<Patch> patches, byte[] code) {
        // ASM refuses versions that are newer than itself, but the format is the same from Java 17 to 25.
        byte version = code[VERSION_OFFSET];
        code[VERSION_OFFSET] = (byte) Math.min(version, V17);
        List<Patch> unused = new ArrayList<>(patches);
        ClassReader reader = new ClassReader(code);
        ClassWriter writer = new ClassWriter(reader, ClassWriter.COMPUTE_MAXS);
        reader.accept(new ClassVisitor(ASM9, writer) {
            @Override
            public MethodVisitor visitMethod(int access, String name, String type, String signature, String[] errors) {
                MethodVisitor out = super.visitMethod(access, name, type, signature, errors);
                for (Patch patch : patches)
                    if ((name + type).startsWith(patch.prefix)) out = patch.new Editor(out, Type.getReturnType(type), unused);
                return out;
            }
        }, 0);
        for (Patch patch : unused)
            if (!patch.isOptional) throw new NoSuchMethodError(patch.prefix);
        byte[] changed = writer.toByteArray();
        changed[VERSION_OFFSET] = version;
        return changed;
    }

    private final class Editor extends MethodVisitor {
        private final Type result;
        private final List<Patch> unused;

        Editor(MethodVisitor out, Type result, List<Patch> unused) {
            super(ASM9, out);
            this.result = result;
            this.unused = unused;
        }

        private void emit(Code code) {
            code.emit(mv, owner);
            unused.remove(Patch.this);
        }

        @Override
        public void visitCode() {
            mv.visitCode();
            if (entry != null) emit(entry);
            if (condition == null) return;
            Label original = new Label();
            emit(condition);
            mv.visitJumpInsn(IFEQ, original);
            for (Code code : replacement) emit(code);
            mv.visitInsn(result.getOpcode(IRETURN));
            mv.visitLabel(original);
            mv.visitFrame(F_SAME, 0, null, 0, null);
            mv.visitInsn(NOP); // The first original instruction may have a frame of its own.
        }

        @Override
        public void visitInsn(int opcode) {
            if (exit != null && opcode >= IRETURN && opcode <= RETURN) emit(exit);
            mv.visitInsn(opcode);
        }

        @Override
        public void visitMethodInsn(int opcode, String target, String name, String type, boolean isInterface) {
            if (keepsCall || !name.equals(callee)) mv.visitMethodInsn(opcode, target, name, type, isInterface);
            if (name.equals(callee)) emit(atCall);
        }

        @Override
        public void visitFieldInsn(int opcode, String target, String name, String type) {
            if (opcode == GETSTATIC && constants.containsKey(name)) mv.visitLdcInsn(constants.get(name));
            else mv.visitFieldInsn(opcode, target, name, type);
        }
    }
}
