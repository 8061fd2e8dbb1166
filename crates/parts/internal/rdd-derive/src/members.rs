//! The code for the fields of a struct or of a variant.

use proc_macro2::TokenStream;
use quote::{quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{Fields, Ident, Member, Result, Type};

use crate::binding;
use crate::options::{Case, Options, Place, check_distinct};

struct Field {
    member: Member,
    binding: Ident,
    field_type: Type,
    names: Vec<String>,
    options: Options,
}

impl Field {
    /// Returns the type as a `Row`. An error about that bound then points to the field.
    fn as_row(&self) -> TokenStream {
        let field_type = &self.field_type;
        quote_spanned!(field_type.span()=> <#field_type as ::rdd::Row>)
    }

    fn schema(&self) -> TokenStream {
        let row = self.as_row();
        let schema = quote!(#row::describe(__enclosing));
        match self.options.parser {
            Some(_) => quote!(__rdd::Schema::Parsed(::std::boxed::Box::new(#schema))),
            None => schema,
        }
    }

    /// Returns an expression of type `Result` that reads the field.
    fn read(&self) -> TokenStream {
        let row = self.as_row();
        let read = match &self.options.parser {
            Some(parser) => quote!(__rdd::read_parsed(__source, #parser)),
            None => quote!(#row::read(__source)),
        };
        let Some(default) = &self.options.default else {
            return read;
        };
        quote! {
            if !#row::IS_OPTION && __rdd::Source::take_null(__source) { __rdd::Result::Ok(#default()) } else { #read }
        }
    }

    /// Returns the value of the field at `index` if the input lacks it.
    fn if_absent(&self, index: usize) -> TokenStream {
        match &self.options.default {
            Some(default) => quote!(#default()),
            None => quote!(__rdd::absent(__source, #index)?),
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Form {
    Unit,
    /// One unnamed field, which stands for the whole.
    Newtype,
    Tuple,
    Struct,
}

pub(crate) struct Members {
    /// `Self` or `Self::Variant`.
    path: TokenStream,
    form: Form,
    fields: Vec<Field>,
}

impl Members {
    pub(crate) fn new(path: TokenStream, declared: &Fields, case: Option<Case>) -> Result<Self> {
        let mut fields = Vec::new();
        for (index, (field, member)) in declared.iter().zip(declared.members()).enumerate() {
            let place = field
                .ident
                .as_ref()
                .map_or(Place::UnnamedField, |_| Place::NamedField);
            let options = Options::parse(&field.attrs, place)?;
            let names = field.ident.as_ref().map(|name| options.names(name, case));
            fields.push(Field {
                member,
                binding: binding(index),
                field_type: field.ty.clone(),
                names: names.unwrap_or_default(),
                options,
            });
        }
        check_distinct(fields.iter().map(|field| &field.names), declared)?;
        let form = match declared {
            Fields::Unit => Form::Unit,
            Fields::Named(_) => Form::Struct,
            Fields::Unnamed(_) if fields.len() == 1 => Form::Newtype,
            Fields::Unnamed(_) => Form::Tuple,
        };
        Ok(Self { path, form, fields })
    }

    pub(crate) fn types(&self) -> impl Iterator<Item = &Type> {
        self.fields.iter().map(|field| &field.field_type)
    }

    pub(crate) fn bindings(&self) -> Vec<&Ident> {
        self.fields.iter().map(|field| &field.binding).collect()
    }

    /// Returns an expression or a pattern that gives each field what `value` returns.
    fn with_values(&self, value: impl Fn(usize, &Field) -> TokenStream) -> TokenStream {
        let path = &self.path;
        let members = self.fields.iter().map(|field| &field.member);
        let values = self
            .fields
            .iter()
            .enumerate()
            .map(|(index, field)| value(index, field));
        quote!(#path { #(#members: #values),* })
    }

    pub(crate) fn pattern(&self) -> TokenStream {
        self.with_values(|_, Field { binding, .. }| quote!(#binding))
    }

    pub(crate) fn schema(&self) -> TokenStream {
        let schemas = self.fields.iter().map(Field::schema);
        match self.form {
            Form::Unit => quote!(<() as ::rdd::Row>::describe(__enclosing)),
            Form::Newtype => quote!(#(#schemas)*),
            Form::Tuple => quote!(__rdd::Schema::Tuple(::std::vec![#(#schemas),*])),
            Form::Struct => {
                let names = self.fields.iter().map(|field| &field.names);
                let defaults = self
                    .fields
                    .iter()
                    .map(|field| field.options.default.is_some());
                quote! {
                    __rdd::Schema::Struct(::std::vec![#(
                        __rdd::Field::new(&[#(#names),*], #schemas).with_default(#defaults)
                    ),*])
                }
            }
        }
    }

    /// Returns statements that encode the bindings of [`Self::pattern`].
    pub(crate) fn encode(&self) -> TokenStream {
        let bindings = self.bindings();
        quote!(#(::rdd::Row::encode(#bindings, __out);)*)
    }

    pub(crate) fn decode(&self) -> TokenStream {
        self.with_values(|_, field| {
            let row = field.as_row();
            quote!(#row::decode(__input)?)
        })
    }

    pub(crate) fn read(&self) -> TokenStream {
        let path = &self.path;
        let reads = self.fields.iter().map(Field::read);
        match self.form {
            Form::Unit => quote!(<() as ::rdd::Row>::read(__source).map(|()| #path)),
            Form::Newtype => quote!(#(#reads)*.map(#path)),
            Form::Tuple | Form::Struct => {
                let bindings = self.bindings();
                let indexes = 0..bindings.len();
                let value = self.with_values(|index, field| {
                    let (binding, if_absent) = (&field.binding, field.if_absent(index));
                    quote! {
                        match #binding {
                            ::core::option::Option::Some(value) => value,
                            ::core::option::Option::None => #if_absent,
                        }
                    }
                });
                quote! {
                    #(let mut #bindings = ::core::option::Option::None;)*
                    __source.record(#[inline(always)] |__index, __source| {
                        match __index {
                            #(#indexes => #bindings = ::core::option::Option::Some(#reads?),)*
                            _ => {}
                        }
                        __rdd::Result::Ok(())
                    })?;
                    __rdd::Result::Ok(#value)
                }
            }
        }
    }

    /// Like [`Self::read`], for a variant. A unit variant reads no member.
    pub(crate) fn read_payload(&self) -> TokenStream {
        let path = &self.path;
        match self.form {
            Form::Unit => quote!(__rdd::Result::Ok(#path)),
            _ => self.read(),
        }
    }

    /// Returns an expression that writes the bindings of [`Self::pattern`].
    pub(crate) fn write(&self) -> TokenStream {
        let bindings = self.bindings();
        let indexes = 0..bindings.len();
        match self.form {
            Form::Unit => quote!(::rdd::Row::write(&(), __sink)),
            Form::Newtype => quote!(::rdd::Row::write(#(#bindings)*, __sink)),
            Form::Tuple | Form::Struct => quote! {
                __sink.record(#[inline(always)] |__index, __sink| match __index {
                    #(#indexes => ::rdd::Row::write(#bindings, __sink),)*
                    _ => __rdd::Result::Ok(()),
                })
            },
        }
    }

    /// Returns the methods in which a struct is faster than, or differs from, their defaults.
    pub(crate) fn struct_methods(&self) -> TokenStream {
        if self.form == Form::Unit {
            return TokenStream::new();
        }
        let rows = Vec::from_iter(self.fields.iter().map(Field::as_row));
        let bindings = self.bindings();
        let members = Vec::from_iter(self.fields.iter().map(|field| &field.member));
        let indexes = Vec::from_iter(0..rows.len());
        let is_newtype = self.form == Form::Newtype;
        let columns = self.fields.iter().zip(&indexes).map(|(field, index)| {
            let column = if is_newtype {
                quote!(__column)
            } else {
                quote!(__column.field(#index)?)
            };
            let row = field.as_row();
            let is_special = field.options.parser.is_some() || field.options.default.is_some();
            match is_special {
                false => quote!(#row::read_column(#column)?),
                true => {
                    let read = field.read();
                    quote!(__rdd::converted(#column, |__source| #read)?)
                }
            }
        });
        let value = self.with_values(|_, Field { binding, .. }| quote!(#binding(__row)));
        let read_column = quote! {
            #[inline(always)]
            fn read_column<'__a, __C: __rdd::ColumnSource<'__a>>(
                __column: __C,
            ) -> ::core::option::Option<impl ::core::ops::Fn(usize) -> Self> {
                #(let #bindings = #columns;)*
                ::core::option::Option::Some(#[inline(always)] move |__row: usize| #value)
            }
        };
        if is_newtype {
            let row = &rows[0];
            return quote! {
                #read_column

                const IS_OPTION: bool = #row::IS_OPTION;

                fn absent() -> ::core::option::Option<Self> {
                    #row::absent().map(Self)
                }

                fn is_null(&self) -> bool {
                    #row::is_null(&self.0)
                }
            };
        }
        quote! {
            #read_column

            #[inline]
            fn write_column<'__a, __S: __rdd::ColumnSink>(
                __rows: impl ::core::iter::ExactSizeIterator<Item = &'__a Self> + ::core::clone::Clone,
                __sink: &mut __S,
            ) -> __rdd::Result<()> {
                #(#rows::write_column(__rows.clone().map(|__row| &__row.#members), __sink.field(#indexes))?;)*
                __sink.end_records(__rows.len());
                __rdd::Result::Ok(())
            }
        }
    }
}
